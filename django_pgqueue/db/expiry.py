"""
Cancel jobs whose time to start has passed.

An attempt checks the time itself before it calls the task, so these statements are not what keeps an expired job from
starting. They free its keys and record it as expired.

Expiry must not hide an effect whose outcome an operator has to record. A job that such an effect lists is left alone
here. If it is claimed after its time, `finalize` holds it. It expires when the effect has been answered.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .base import Connection, fetch

EXPIRED_TEXT = "The job expired before its next attempt could start."


class ExpiredJob(NamedTuple):
    id: int
    queue_name: str
    task_path: str
    seconds: float  # since it expired


_OPEN_EFFECTS = """django_pgqueue_effect CROSS JOIN jsonb_array_elements_text(held_jobs) AS held(job)
     WHERE status <> 'happened' AND held_jobs <> '[]'"""

# An object serves as a set, because the planner may compare each row with all rows of a subquery.
_NEEDS_NO_ANSWER = f"NOT (SELECT COALESCE(jsonb_object_agg(held.job, true), '{{}}') FROM {_OPEN_EFFECTS}) ? id::text"

# The waiting jobs that expired more than *older_than* seconds ago.
DUE_SQL = f"""
SELECT id, queue_name, task_path, date_part('epoch', clock_timestamp()) - date_part('epoch', expires_at)
  FROM django_pgqueue_job
 WHERE expires_at <= (SELECT clock_timestamp() - make_interval(secs => %(older_than)s::float8))
   AND finished_at IS NULL AND lease_until IS NULL
   AND id <> ALL(%(excluded_ids)s::bigint[])
   AND {_NEEDS_NO_ANSWER}
 ORDER BY expires_at
 LIMIT %(limit)s
"""

LOCK_DUE_SQL = f"{DUE_SQL} FOR NO KEY UPDATE SKIP LOCKED"


def lock_due(connection: Connection, limit: int, excluded_ids: Iterable[int] = ()) -> list[ExpiredJob]:
    """Lock up to *limit* waiting jobs that have expired, skipping locked ones and *excluded_ids*."""
    parameters = {"limit": limit, "older_than": 0, "excluded_ids": list(excluded_ids)}
    return [ExpiredJob(*row) for row in fetch(connection, LOCK_DUE_SQL, parameters)]


def expire_due(connection: Connection, limit: int) -> set[int]:
    """Cancel the jobs that `lock_due` finds, and return their ids."""
    return expire(connection, [job.id for job in lock_due(connection, limit)])


def overdue(connection: Connection, older_than: float) -> ExpiredJob | None:
    """Return a job that should have been cancelled more than *older_than* seconds ago, if there is one."""
    rows = fetch(connection, DUE_SQL, {"limit": 1, "older_than": older_than, "excluded_ids": []})
    return ExpiredJob(*rows[0]) if rows else None


OPEN_EFFECTS_SQL = f"SELECT held.job::bigint, key FROM {_OPEN_EFFECTS} AND held.job::bigint = ANY(%(ids)s::bigint[])"


def open_effects(connection: Connection, ids: Sequence[int]) -> dict[int, str]:
    """Return, for those of the jobs *ids* that can't expire yet, the key of an effect that needs an answer."""
    return dict(fetch(connection, OPEN_EFFECTS_SQL, {"ids": list(ids)})) if ids else {}


# A job that was claimed too late is about to be released, so it counts as waiting.
IS_OVERDUE = """(
    expires_at <= CASE WHEN lease_until IS NULL THEN clock_timestamp() ELSE claimed_at END AND finished_at IS NULL
)"""

_EXPIRE_SQL = f"""
UPDATE django_pgqueue_job
   SET claim_version = claim_version + (lease_until IS NOT NULL)::int,
       attempts = attempts - (lease_until IS NOT NULL)::int,
       status = 'cancelled',
       cancel_reason = 'expired',
       last_error = '{EXPIRED_TEXT}',
       finished_at = clock_timestamp(),
       lease_until = NULL
 WHERE id = ANY(ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE id = ANY(%(ids)s::bigint[]) AND {IS_OVERDUE} IS TRUE AND {{needs_no_answer}}
         ORDER BY id
           FOR NO KEY UPDATE
       ))
RETURNING id
"""
EXPIRE_SQL = _EXPIRE_SQL.format(needs_no_answer=_NEEDS_NO_ANSWER)


def expire(connection: Connection, ids: Sequence[int]) -> set[int]:
    """Cancel the jobs among *ids* that have expired, waiting for their locks, and return their ids."""
    return {job_id for (job_id,) in fetch(connection, EXPIRE_SQL, {"ids": list(ids)})} if ids else set()


# A role that only enqueues may not read the effects, so a function does that.
UNANSWERED_SQL = "SELECT unnest(pgqueue_unanswered_jobs(%(ids)s::bigint[]))"
EXPIRE_HOLDERS_SQL = _EXPIRE_SQL.format(needs_no_answer=f"id <> ALL(ARRAY({UNANSWERED_SQL}))")


def expire_holders(connection: Connection, ids: Sequence[int]) -> tuple[set[int], set[int]]:
    """Like `expire`, with the privileges of an enqueue. Also return those of the others that can't expire yet."""

    def run(sql: str, ids: Sequence[int]) -> set[int]:
        return {job_id for (job_id,) in fetch(connection, sql, {"ids": list(ids)})} if ids else set()

    expired = run(EXPIRE_HOLDERS_SQL, ids)
    return expired, run(UNANSWERED_SQL, [job_id for job_id in ids if job_id not in expired])


ANY_EXPIRING = "EXISTS (SELECT FROM django_pgqueue_job WHERE expires_at IS NOT NULL AND finished_at IS NULL)"


def any_expiring(connection: Connection) -> bool:
    """Return whether any live job has an expiry time."""
    return fetch(connection, f"SELECT {ANY_EXPIRING}", {})[0][0]
