"""
Find the secrets that a copy from *Run again* would otherwise show.

A copy starts with its original's initial metadata, so it lacks the secrets that the task has saved since. It inherits
only those that its call quotes, because an erasure doesn't search what a job has inherited.
"""

import json
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from django_pgqueue import registry
from django_pgqueue.core.history import inherited_metadata
from django_pgqueue.core.masking import Masker, public_metadata
from django_pgqueue.db.base import Connection, fetch

SAVED_METADATA_SQL = """
SELECT id, task_path, concat_ws(' ', args, kwargs, initial_metadata, dead_letter, job_key, lane),
       jsonb_build_array(metadata, initial_metadata, history)::text
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
   AND initial_metadata IS NOT NULL
   AND jsonb_typeof(metadata) = 'object'
"""


def quoted_by_copies(connection: Connection, ids: Sequence[int]) -> dict[int, dict[str, Any]]:
    """Return the items of saved metadata that the copies of the jobs *ids* must inherit, by the original's id."""
    found = {}
    for job_id, task_path, copied_text, columns in fetch(connection, SAVED_METADATA_SQL, {"ids": list(ids)}):
        try:
            saved, initial, history = json.loads(columns)
        except ValueError, RecursionError:  # The original can't mask what Python can't parse.
            continue
        known = [
            item for each in (initial, *inherited_metadata(history)) if isinstance(each, dict) for item in each.items()
        ]
        function = _function_of(task_path)
        added = (item for item in public_metadata(saved).items() if item not in known)
        if items := {key: value for key, value in added if _is_quoted({key: value}, copied_text, function)}:
            found[job_id] = items
    return found


@lru_cache(maxsize=1)  # Imports that fail can be slow.
def _function_of(task_path: str) -> Callable[..., Any] | None:
    try:
        return registry.find(task_path).func
    except registry.UnknownTask:
        return None


def _is_quoted(metadata: dict[str, Any], text: str, function: Callable[..., Any] | None) -> bool:
    masker = Masker(function)
    masker.mask(metadata)
    return masker.scrub(text) != text
