"""Read the state of the handlers that ``sql/dead_letter_handlers_1.sql`` enqueues; see `core.dead_letter_handlers`."""

from typing import NamedTuple

from .base import Connection, fetch

# A requeue increments the job's version. The mark on the handler's own row outlasts the job.
WAS_REQUEUED_SQL = """
SELECT dead_letter ? 'was_requeued' OR COALESCE((
           SELECT to_jsonb(claim_version) > handler.dead_letter -> 'claim_version'
             FROM django_pgqueue_job
            WHERE id = %(dead_letter_id)s
       ), false)
  FROM django_pgqueue_job AS handler
 WHERE id = %(id)s
"""


def was_requeued(connection: Connection, handler_id: int, dead_letter_id: int) -> bool:
    """Return whether the dead letter has been requeued since the failure for which its handler's job was enqueued."""
    rows = fetch(connection, WAS_REQUEUED_SQL, {"id": handler_id, "dead_letter_id": dead_letter_id})
    return any(answer for (answer,) in rows)


class Refused(NamedTuple):
    """The number of *dead_letters* whose handlers the database refuses to enqueue, and the first one's task and ID."""

    dead_letters: int
    task_path: str
    job_id: str


# The prefix spares the other calls' columns from being read.
REFUSED_SQL = """
SELECT count(*) OVER (), task_path, columns #>> '{dead_letter,job_id}'
  FROM django_pgqueue_deferredcall
 WHERE starts_with(job_key, 'dead letter ') AND columns ? 'dead_letter'
 ORDER BY id
 LIMIT 1
"""


def refused(connection: Connection) -> Refused | None:
    return next(map(Refused._make, fetch(connection, REFUSED_SQL, {})), None)
