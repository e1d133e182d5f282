"""Read the calls of jobs, so that their secrets can be masked in a message that quotes them."""

from collections.abc import Sequence
from typing import NamedTuple

from django_pgqueue.db.base import Connection, fetch


class StoredCall(NamedTuple):
    """The columns of a job that may contain secrets, as `models.calls.call_of` reads them."""

    task_path: str
    pgqueue_args: str
    pgqueue_kwargs: str
    pgqueue_arg_types: str | None
    pgqueue_metadata: str | None
    pgqueue_initial_metadata: str | None
    pgqueue_history: str | None
    pgqueue_dead_letter: str | None


CALLS_SQL = """
SELECT task_path, args::text, kwargs::text, arg_types::text, metadata::text, initial_metadata::text, history::text,
       dead_letter::text
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
"""


def stored_calls(connection: Connection, ids: Sequence[int]) -> list[StoredCall]:
    return [StoredCall(*row) for row in fetch(connection, CALLS_SQL, {"ids": list(ids)})] if ids else []
