"""Claim one particular job, for ``pgqueue run``. The claim is the same as a worker's; see `claim`."""

from django_pgqueue.core.outcomes import ClaimedJob

from .base import Connection, change, fetch
from .claim import _SET_CLAIMED, CLAIMED_COLUMNS, _to_jobs

CLAIM_BY_ID_SQL = f"""
UPDATE django_pgqueue_job {_SET_CLAIMED}
 WHERE id = %(id)s
   AND status COLLATE "C" = 'pending'
   -- In an order, only the due time makes a retry wait for the rate limit.
   AND available_at <= clock_timestamp()
RETURNING {CLAIMED_COLUMNS}
"""

# A released job of an order stays admitted, and would hold up the others until it is due.
SCHEDULE_AGAIN_SQL = """
UPDATE django_pgqueue_job
   SET status = 'blocked',
       lane_state = 'scheduled',
       admission = NULL
 WHERE id = %(id)s
   AND status COLLATE "C" = 'pending'
   AND lane IS NOT NULL
   AND available_at > clock_timestamp()
"""


def claim_by_id(connection: Connection, job_id: int, owner: str, lease_seconds: float) -> ClaimedJob | None:
    """Claim the job *job_id*, which this transaction has locked. Return ``None`` unless it is pending and due."""
    rows = fetch(connection, CLAIM_BY_ID_SQL, {"id": job_id, "owner": owner, "lease_seconds": lease_seconds})
    return next(iter(_to_jobs(rows, owner)), None)


def schedule_again(connection: Connection, job_id: int) -> None:
    """Take a job that was claimed early and then released out of its concurrency group's line until it is due."""
    change(connection, SCHEDULE_AGAIN_SQL, {"id": job_id})
