"""How apps want their tasks' jobs and the metadata of those to be shown. They register that through `sources`."""

from collections.abc import Callable
from typing import Any

leading_metadata: dict[str, tuple[str, ...]] = {}  # by task path; see `sources.show_first`
job_id_keys: dict[str, str] = {}  # by task path; see `sources.link_to_jobs`
describers: dict[str, Callable[[Any], list[str]]] = {}  # by task path; see `sources.describe_jobs`


def app_sentences(job: Any) -> list[str]:
    """Return what the app of the task of *job* has to say about it. The sentences have yet to be masked."""
    describe = describers.get(job.task_path)
    return describe(job) if describe else []
