"""
What people do to jobs: hold, unhold, start anyway, cancel, requeue, discard.

These statements lock their rows in the order of ids and pass over those that someone else has locked, so that a click
in the admin neither waits for a worker nor makes one wait. Rows in another status stay as they are and are not
returned. For one exact job `lock_one` comes first, and raises at once if the row is locked.

Cancelling a running job ends its claim: nothing that the task does afterwards is recorded. A notification tells the
workers, and the one that runs the task stops it.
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
       -- In another collation the index of pending jobs does not apply: the planner might walk through all of it.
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

# The job does not wait for its lane. From now on it takes a place there, like one that the lane has admitted.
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
), rung AS ({notify_queues_sql("started", NOTIFY)})
SELECT id, false AS was_running, (SELECT count(*) FROM rung) FROM started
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
           -- Not in the past: claims begin at a floor (see `scan_queues`), and the job must not appear below it.
           available_at = GREATEST(available_at, clock_timestamp())
     WHERE id = ANY(ARRAY(SELECT id FROM locked))
    RETURNING id, queue_name, available_at
), rung AS ({notify_queues_sql("unheld", NOTIFY)})
SELECT id, false AS was_running, (SELECT count(*) FROM rung) FROM unheld
"""

# `locked` has each row as it is under its lock, when no claim and no ending can come in between any more. If the job
# was running, the version rises, which ends the claim.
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
    SELECT id, claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at, 1 AS place
      FROM locked
     WHERE status = 'running'
), recorded AS ({RECORD_SQL}), told AS (
    -- One notification, whatever the number of jobs.
    SELECT pg_notify(%(cancel_channel)s, '')
     WHERE EXISTS (SELECT FROM ended)
       AND %(notify)s::text <> 'never'
)
SELECT id, id = ANY(ARRAY(SELECT id FROM ended)) AS was_running, (SELECT count(*) FROM told) FROM cancelled
"""

# Jobs whose key a live job holds are left out, and so are all but the first of several jobs with one key. Another
# transaction may take the key meanwhile: then the statement fails with a unique violation.
REQUEUE_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT id, task_path, job_key
      FROM django_pgqueue_job AS dead
     WHERE id = ANY(%(ids)s::bigint[])
       AND status IN ('failed', 'cancelled')
       -- Not EXISTS, which the planner may turn into a join with all jobs that have a key.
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
), rung AS ({notify_queues_sql("requeued", NOTIFY)})
SELECT id, false AS was_running, (SELECT count(*) FROM rung) FROM requeued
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

# Why a verb has left jobs out. Those that still have a status that it takes were locked, unless their key was held.
LEFT_OUT_SQL = """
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
  ) AS left_out
"""


# For each job that was changed, by id: whether a worker was running it.
ChangedJobs = dict[int, bool]


def hold(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Set the pending and blocked jobs among *ids* aside."""
    return _changed(connection, HOLD_SQL, ids)


def start_anyway(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Let the blocked jobs among *ids* run now, whatever they wait for."""
    return _changed(connection, START_ANYWAY_SQL, ids)


def unhold(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Put the held jobs among *ids* back."""
    return _changed(connection, UNHOLD_SQL, ids)


def cancel(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """
    End the waiting jobs among *ids* without running them, and the claims of the running ones.

    The attempt of a running one counts, and is recorded as cancelled.
    """
    record = Record("cancelled", get_class_path(TaskCancelled), "cancelled", CANCELLED_TEXT)
    parameters = record_parameters(connection, [record])
    return _changed(connection, CANCEL_SQL, ids, cancel_channel=CANCEL_CHANNEL, last_error=CANCELLED_TEXT, **parameters)


def requeue(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """
    Give the failed and cancelled jobs among *ids* fresh attempts, available now.

    Raises a unique violation (23505) when another transaction takes a key of theirs meanwhile.
    """
    return _changed(connection, REQUEUE_SQL, ids)


def superseded(jobs: Iterable[tuple[int, str, str, str | None]]) -> set[int]:
    """Return the ids of those *jobs* (id, task, job key, if_exists) whose call a later one of them replaces."""
    by_key: dict[tuple[str, str], dict[int, str | None]] = defaultdict(dict)
    for job_id, task_path, job_key, if_exists in jobs:
        by_key[task_path, job_key][job_id] = if_exists
    ids: set[int] = set()
    for (task_path, _), calls in by_key.items():
        if len(calls) > 1 and (calls[last := max(calls)] or _declared_if_exists(task_path)) in REPLACING:
            ids |= calls.keys() - {last}
    return ids


def _declared_if_exists(task_path: str) -> str | None:
    """Return the *if_exists* of a task. Jobs of earlier releases do not have it in their rows."""
    try:
        return getattr(registry.find(task_path), "if_exists", None)
    except registry.UnknownTask:
        return None


def lock_dead_letters(connection: Connection, ids: Sequence[int]) -> ChangedJobs:
    """Lock the failed jobs among *ids*, to be deleted."""
    return _changed(connection, LOCK_DEAD_LETTERS_SQL, ids)


class Action(NamedTuple):
    """
    One of the functions above, and the statuses that it *takes*: it changes only jobs in one of these.

    If the verb *deletes*, the function only locks the jobs. Their rows can still be read until the caller deletes them.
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
    """Lock a job and return its status, ``None`` if it is gone. Raises SQLSTATE 55P03 if someone else has locked it."""
    rows = fetch(connection, LOCK_ONE_SQL, {"id": job_id})
    return rows[0][0] if rows else None


def count_unchanged(connection: Connection, ids: Sequence[int], statuses: Sequence[Status]) -> tuple[int, int]:
    """
    Say why a verb has left out jobs: among *ids*, count those that are busy and those whose key is held.

    *statuses* are those that the verb takes. Jobs in another status do not count.
    """
    parameters = {"ids": list(ids), "statuses": [status.value for status in statuses]}
    busy, key_held = fetch(connection, LEFT_OUT_SQL, parameters)[0]
    return busy, key_held


def _changed(connection: Connection, sql: str, ids: Sequence[int], **parameters: Any) -> ChangedJobs:
    rows = fetch(connection, sql, {"ids": list(ids), "notify": shared_notify_mode(), **parameters})
    return {job_id: was_running for job_id, was_running, *_ in rows}
