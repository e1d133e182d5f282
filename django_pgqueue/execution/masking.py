"""Mask a text before it is stored, if the job's row won't tell its secrets when it is shown."""

from types import SimpleNamespace

from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.db.base import Connection
from django_pgqueue.db.monitoring.calls import stored_calls


def without_secrets(text: str, job: ClaimedJob) -> str:
    """Return *text* without the secrets that *job* had when it was claimed."""
    columns = {f"pgqueue_{name}": getattr(job, name) for name in ("args", "kwargs", "arg_types", "metadata")}
    return _scrub(text, task_path=job.task_path, **columns)


def without_stored_secrets(text: str, connection: Connection, job_id: int) -> str:
    """Return *text* without the secrets in a job's row. Unlike a claim, that has those which an edit has replaced."""
    for row in stored_calls(connection, [job_id]):
        text = _scrub(text, **row._asdict())
    return text


def _scrub(text: str, **columns: str | None) -> str:
    from django_pgqueue.models.calls import call_of  # A child imports this module before the models can be loaded.

    return call_of(SimpleNamespace(**columns)).scrub(text)
