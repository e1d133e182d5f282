"""
Operator actions on jobs: hold, unhold, start anyway, cancel, requeue and discard.

The statements lock rows in id order and skip locked ones, so an admin action never waits for a worker or blocks one.
Jobs in a status that the action does not apply to are neither changed nor returned. For a single job, call `lock_one`
first: it raises immediately if the row is locked.

Canceling a running job invalidates its claim, so the task's outcome is never recorded. A notification tells the worker
to interrupt the task.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from django_pgqueue import registry
from django_pgqueue.core.conf import shared_notify_mode
from django_pgqueue.core.errors import get_class_path
from django_pgqueue.core.keys import REPLACING
from django_pgqueue.core.states import LIVE, Status
from django_pgqueue.exceptions import TaskCancelled

from .attempts import RECORD_SQL, Record, record_parameters
from .base import CANCEL_CHANNEL, Connection, fetch
from .notifications import NOTIFY, notify_queues_sql

CANCELLED_TEXT = "The job was cancelled while this attempt was running."

HOLD_SQL = """
WITH locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       -- The collation rules out the pending index, which the planner might otherwise scan in full.
       AND status COLLATE "C" IN ('pending', 'blocked')
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE django_pgqueue_job
   SET status = 'held',
       lane_state = NULL,
       admission = NULL
 WHERE id = ANY(ARRAY(SELECT id FROM locked))
RETURNING id, false AS was_running
"""

# Bypass admission. The job still counts against its concurrency group's limit, like an admitted one.
START_ANYWAY_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND status COLLATE "C" = 'blocked'
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
), started AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           admission = 'forced',
           available_at = clock_timestamp()
     WHERE id = ANY(ARRAY(SELECT id FROM locked))
    RETURNING id, queue_name, available_at
), notified AS ({notify_queues_sql("started", NOTIFY)})
SELECT id, false AS was_running, (SELECT count(*) FROM notified) FROM started
"""

UNHOLD_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND status COLLATE "C" = 'held'
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
), unheld AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           -- Never in the past: claims start at a scan cursor (see `scan`) and would miss a job behind it.
           available_at = GREATEST(available_at, clock_timestamp())
     WHERE id = ANY(ARRAY(SELECT id FROM locked))
    RETURNING id, queue_name, available_at
), notified AS ({notify_queues_sql("unheld", NOTIFY)})
SELECT id, false AS was_running, (SELECT count(*) FROM notified) FROM unheld
"""

# `locked` reads each row under its lock, so the job cannot be claimed or finalized concurrently. Incrementing the
# version of a running job invalidates its claim.
CANCEL_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT id, claim_version, attempts, claimed_by, claimed_at, status
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND status IN ('pending', 'blocked', 'held', 'running')
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
), cancelled AS (
    UPDATE django_pgqueue_job
       SET claim_version = CASE WHEN status = 'running' THEN claim_version + 1 ELSE claim_version END,
           last_error = CASE WHEN status = 'running' THEN %(last_error)s ELSE last_error END,
           status = 'cancelled',
           finished_at = clock_timestamp(),
           lease_until = NULL
     WHERE id = ANY(ARRAY(SELECT id FROM locked))
    RETURNING id
), ended AS (
    SELECT id, claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at, 1 AS ordinal
      FROM locked
     WHERE status = 'running'
), recorded AS ({RECORD_SQL}), notified AS (
    -- One notification for any number of jobs.
    SELECT pg_notify(%(cancel_channel)s, '')
     WHERE EXISTS (SELECT FROM ended)
       AND %(notify)s::text <> 'never'
)
SELECT id, id = ANY(ARRAY(SELECT id FROM ended)) AS was_running, (SELECT count(*) FROM notified) FROM cancelled
"""

# Skips jobs whose key a live job holds, and all but the first of several jobs with the same key. Fails with a unique
# violation if another transaction takes a key concurrently.
REQUEUE_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT id, task_path, job_key
      FROM django_pgqueue_job AS dead
     WHERE id = ANY(%(ids)s::bigint[])
       AND status IN ('failed', 'cancelled')
       -- Not EXISTS, which the planner may turn into a join with all keyed jobs.
       AND (
               SELECT live.id
                 FROM django_pgqueue_job AS live
                WHERE live.task_path = dead.task_path
                  AND live.job_key = dead.job_key
                  AND live.status IN ('pending', 'blocked', 'held', 'running')
                LIMIT 1
           ) IS NULL
     ORDER BY id
       FOR NO KEY UPDATE OF dead SKIP LOCKED
), first AS (
    SELECT min(id) AS id
      FROM locked
     GROUP BY task_path, job_key, CASE WHEN job_key IS NULL THEN id END
), requeued AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           attempts = 0,
           snoozes = 0,
           claim_version = claim_version + 1,
           available_at = clock_timestamp(),
           started_at = NULL,
           finished_at = NULL,
           return_value = NULL
     WHERE id = ANY(ARRAY(SELECT id FROM first))
    RETURNING id, queue_name, available_at
), notified AS ({notify_queues_sql("requeued", NOTIFY)})
SELECT id, false AS was_running, (SELECT count(*) FROM notified) FROM requeued
"""

LOCK_DEAD_LETTERS_SQL = """
SELECT id, false AS was_running
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
   AND status COLLATE "C" = 'failed'
 ORDER BY id
   FOR UPDATE SKIP LOCKED
"""

LOCK_ONE_SQL = """
SELECT status
  FROM django_pgqueue_job
 WHERE id = %(id)s
   FOR NO KEY UPDATE NOWAIT
"""

# Why an action did not change jobs. A job that is still in an applicable status was locked, unless its key is held.
UNCHANGED_SQL = """
SELECT count(*) FILTER (WHERE NOT key_is_held),
       count(*) FILTER (WHERE key_is_held)
  FROM (
    SELECT (
               SELECT live.id
                 FROM django_pgqueue_job AS live
                WHERE live.task_path = job.task_path
                  AND live.job_key = job.job_key
                  AND live.status IN ('pending', 'blocked', 'held', 'running')
                  AND live.id <> job.id
                LIMIT 1
           ) IS NOT NULL AS key_is_held
      FROM django_pgqueue_job AS job
     WHERE id = ANY(%(ids)s::bigint[])
       AND status = ANY(%(statuses)s::text[])
  ) AS unchanged
"""


# Maps the id of each changed job to whether it was running.
ChangedJobs = dict[int, bool]


def hold(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Hold the pending and blocked jobs among *ids*."""
    return _apply(connection, HOLD_SQL, ids)


def start_anyway(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Make the blocked jobs among *ids* due now, regardless of their limits and ordering."""
    return _apply(connection, START_ANYWAY_SQL, ids)


def unhold(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Return the held jobs among *ids* to the queue."""
    return _apply(connection, UNHOLD_SQL, ids)


def cancel(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Cancel the live jobs among *ids*. The attempt of a running job counts and is recorded as cancelled."""
    record = Record("cancelled", get_class_path(TaskCancelled), "cancelled", CANCELLED_TEXT)
    parameters = record_parameters(connection, [record])
    return _apply(connection, CANCEL_SQL, ids, cancel_channel=CANCEL_CHANNEL, last_error=CANCELLED_TEXT, **parameters)


def requeue(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """
    Make the failed and cancelled jobs among *ids* due now, with their attempts reset.

    Raise a unique violation (23505) if another transaction takes one of their keys concurrently.
    """
    return _apply(connection, REQUEUE_SQL, ids)


def superseded(jobs: Iterable[tuple[int, str, str, str | None]]) -> set[int]:
    """Return the ids of the *jobs* (id, task path, job key, if_exists) that a later one with the same key replaces."""
    by_key: dict[tuple[str, str], dict[int, str | None]] = defaultdict(dict)
    for job_id, task_path, job_key, if_exists in jobs:
        by_key[task_path, job_key][job_id] = if_exists
    ids: set[int] = set()
    for (task_path, _), calls in by_key.items():
        if len(calls) > 1 and (calls[last := max(calls)] or _declared_if_exists(task_path)) in REPLACING:
            ids |= calls.keys() - {last}
    return ids


def _declared_if_exists(task_path: str) -> str | None:
    """Return a task's *if_exists* option. Jobs enqueued by earlier releases do not store it."""
    try:
        return getattr(registry.find(task_path), "if_exists", None)
    except registry.UnknownTask:
        return None


def lock_dead_letters(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Lock the failed jobs among *ids* for deletion."""
    return _apply(connection, LOCK_DEAD_LETTERS_SQL, ids)


class Action(NamedTuple):
    """
    One of the functions above, and the statuses of the jobs that it applies to.

    If the action *deletes*, the function only locks the jobs, so the caller can read the rows before deleting them.
    """

    change: Callable[[Connection, Sequence[int]], ChangedJobs]
    from_statuses: tuple[Status, ...]
    deletes: bool = False


HOLD = Action(hold, (Status.PENDING, Status.BLOCKED))
START_ANYWAY = Action(start_anyway, (Status.BLOCKED,))
UNHOLD = Action(unhold, (Status.HELD,))
CANCEL = Action(cancel, LIVE)
REQUEUE = Action(requeue, (Status.FAILED, Status.CANCELLED))
DISCARD = Action(lock_dead_letters, (Status.FAILED,), deletes=True)


def lock_one(connection: Connection, job_id: int) -> str | None:
    """Lock a job and return its status, or ``None`` if it does not exist. Raise SQLSTATE 55P03 if it is locked."""
    rows = fetch(connection, LOCK_ONE_SQL, {"id": job_id})
    return rows[0][0] if rows else None


def count_unchanged(connection: Connection, ids: Sequence[int], statuses: Sequence[Status]) -> tuple[int, int]:
    """
    Return how many of the unchanged jobs *ids* were locked, and how many have a key that another job holds.

    Only jobs in the action's *statuses* are counted.
    """
    parameters = {"ids": list(ids), "statuses": [status.value for status in statuses]}
    busy, key_held = fetch(connection, UNCHANGED_SQL, parameters)[0]
    return busy, key_held


def _apply(connection: Connection, sql: str, ids: Sequence[int], **parameters: Any) -> ChangedJobs:
    rows = fetch(connection, sql, {"ids": list(ids), "notify": shared_notify_mode(), **parameters})
    return {job_id: was_running for job_id, was_running, *_ in rows}
