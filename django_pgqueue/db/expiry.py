"""
Cancel jobs whose time to start has passed.

An attempt checks the time itself before it calls the task, so these statements are not what keeps an expired job from
starting. They free its keys and record it as expired.
"""

from collections.abc import Sequence
from typing import NamedTuple

from .base import Connection, fetch

EXPIRED_TEXT = "The job expired before its next attempt could start."

ANY_EXPIRING = "EXISTS (SELECT FROM django_pgqueue_job WHERE expires_at IS NOT NULL AND finished_at IS NULL)"

# A job that was claimed too late is about to be released, so it counts as waiting.
IS_OVERDUE = """(
    expires_at <= CASE WHEN lease_until IS NULL THEN clock_timestamp() ELSE claimed_at END AND finished_at IS NULL
)"""

_SET_EXPIRED = f"""
   SET claim_version = claim_version + (lease_until IS NOT NULL)::int,
       attempts = attempts - (lease_until IS NOT NULL)::int,
       status = 'cancelled',
       cancel_reason = 'expired',
       last_error = '{EXPIRED_TEXT}',
       finished_at = clock_timestamp(),
       lease_until = NULL
"""

EXPIRE_DUE_SQL = f"""
UPDATE django_pgqueue_job {_SET_EXPIRED}
 WHERE id = ANY(ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE expires_at <= (SELECT clock_timestamp()) AND finished_at IS NULL AND lease_until IS NULL
         ORDER BY expires_at
         LIMIT %(limit)s
           FOR NO KEY UPDATE SKIP LOCKED
       ))
RETURNING id, queue_name, task_path
"""

EXPIRE_SQL = f"""
UPDATE django_pgqueue_job {_SET_EXPIRED}
 WHERE id = ANY(ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE id = ANY(%(ids)s::bigint[]) AND {IS_OVERDUE} IS TRUE
         ORDER BY id
           FOR NO KEY UPDATE
       ))
RETURNING id
"""


class ExpiredJob(NamedTuple):
    id: int
    queue_name: str
    task_path: str


def expire_due(connection: Connection, limit: int) -> list[ExpiredJob]:
    """Cancel up to *limit* waiting jobs that have expired, skipping locked ones."""
    return [ExpiredJob(*row) for row in fetch(connection, EXPIRE_DUE_SQL, {"limit": limit})]


def expire(connection: Connection, ids: Sequence[int]) -> set[int]:
    """Cancel the jobs among *ids* that have expired, waiting for their locks, and return their ids."""
    return {job_id for (job_id,) in fetch(connection, EXPIRE_SQL, {"ids": list(ids)})} if ids else set()


def any_expiring(connection: Connection) -> bool:
    """Return whether any live job has an expiry time."""
    return fetch(connection, f"SELECT {ANY_EXPIRING}", {})[0][0]
