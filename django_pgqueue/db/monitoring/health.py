"""
Queries for monitoring: which workers are alive and making progress, and what keeps jobs from finishing.

Queue latency comes from `db.scan`. Each statement reads a bounded number of rows, regardless of the table's size.
"""

import json
import re
from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple

from django_pgqueue import registry
from django_pgqueue.core.formatting import AtLeast
from django_pgqueue.core.names import OWNER_PREFIX_SQL, owner_prefix
from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.scan import QueueRange
from django_pgqueue.db.workers import CLOCK_TOLERANCE_SECONDS, RELEASE_OF, SILENT_AFTER_SECONDS

COUNT_LIMIT = 10_000  # counts are capped at this value
SCANNED_ATTEMPTS = 2_000
# How far back to search for failing tasks that the latest attempts hide, and how many jobs to sample per task.
SEARCHED_DEAD_LETTERS = 100_000
SEARCHED_ATTEMPTS = 20_000
SAMPLED_JOBS = 100

# The table is small and needs no index.
WORKERS_SQL = f"""
SELECT name, hostname, backend, serves::text, concurrency,
       EXTRACT(EPOCH FROM clock_timestamp() - turned_at)::float8,
       EXTRACT(EPOCH FROM clock_timestamp() - seen_at)::float8,
       {RELEASE_OF} < 3, drained_at IS NOT NULL, failing_routines::text, run_interval, stopped_at IS NOT NULL,
       EXTRACT(EPOCH FROM seen_at - blocked_since)::float8
  FROM django_pgqueue_worker
 ORDER BY turned_at NULLS FIRST, name
"""

# Count the due jobs in the index ranges of each queue, up to the limit per queue.
COUNT_DUE_SQL = """
SELECT queue.name, due.jobs
  FROM (SELECT DISTINCT unnest(%(queue_names)s::text[])) AS queue(name)
 CROSS JOIN LATERAL (
        SELECT count(*) AS jobs
          FROM (
            SELECT
              FROM unnest(%(queue_names)s::text[], %(priorities)s::smallint[]) AS span(queue_name, priority)
             CROSS JOIN LATERAL (
                    SELECT
                      FROM django_pgqueue_job
                     WHERE status = 'pending'
                       AND queue_name = span.queue_name
                       AND priority = span.priority
                       AND available_at <= (SELECT clock_timestamp())
                     ORDER BY available_at, id
                     LIMIT %(limit)s
                 ) AS in_range
             WHERE span.queue_name = queue.name
             LIMIT %(limit)s
          ) AS counted
     ) AS due
"""

# The latest failed attempts of jobs that are not done. Attempts from before a requeue are ignored. A task counts as
# failing with an error if that is the last error of a job that has failed permanently or at least three times.
#
# Failed jobs are scattered across the table but adjacent in the index of dead letters, so that index is consulted
# first. A full join rules out a nested loop, which the planner would choose if its statistics show no failures.
_FAILING_SQL = """
WITH latest AS MATERIALIZED ({attempts}), recent AS (
    SELECT *, row_number() OVER of_job <= first_value(attempt) OVER of_job AS is_since_requeue,
           row_number() OVER of_job = 1 AS is_last
      FROM latest
     WHERE ended_at > (SELECT clock_timestamp() - interval '1 day')
    WINDOW of_job AS (PARTITION BY job_id ORDER BY id DESC ROWS UNBOUNDED PRECEDING)
), dead AS (
    SELECT id, task_path
      FROM django_pgqueue_job
     WHERE status = 'failed'
     ORDER BY finished_at DESC, id DESC
     LIMIT %(limit)s
), failure AS (
    SELECT latest.*, COALESCE(dead.task_path, job.task_path) AS task_path, COALESCE(job.status, 'failed') AS status
      FROM (SELECT * FROM recent WHERE is_since_requeue) AS latest
      FULL JOIN dead ON dead.id = latest.job_id
      LEFT JOIN LATERAL (
            SELECT task_path, status
              FROM django_pgqueue_job
             WHERE dead.id IS NULL
               AND id = latest.job_id
               AND status IN ('pending', 'blocked', 'running', 'failed')
               AND attempts >= latest.attempt
             LIMIT 1
         ) AS job ON true
)
SELECT task_path, error_class, count(*), {is_truncated},
       count(*) FILTER (WHERE is_last AND status = 'failed'),
       min(ended_at), array_agg(DISTINCT fingerprint),
       (SELECT backend FROM django_pgqueue_job WHERE id = max(failure.job_id)), max(failure.id),
       date_part('epoch', max(ended_at))
  FROM failure
 WHERE task_path IS NOT NULL
 GROUP BY task_path, error_class, substring(fingerprint FROM '-[0-9]{{3}}$')  -- an HTTP status
HAVING max(ended_at) > clock_timestamp() - make_interval(secs => %(seconds)s::float8)
   AND bool_or(is_last AND (status = 'failed' OR attempt >= 3))
 ORDER BY count(*) DESC, task_path, error_class, min(fingerprint)
"""

FAILING_SQL = _FAILING_SQL.format(
    attempts="""
    SELECT id, job_id, attempt, error_class, fingerprint, ended_at
      FROM django_pgqueue_jobattempt
     WHERE counted
     ORDER BY id DESC
     LIMIT %(limit)s
    """,
    is_truncated="(SELECT count(*) FROM latest) = %(limit)s",
)

HAS_MORE_FAILURES_SQL = """
SELECT ended_at > clock_timestamp() - make_interval(secs => %(seconds)s::float8)
  FROM django_pgqueue_jobattempt
 ORDER BY id DESC
OFFSET %(limit)s
 LIMIT 1
"""

# One task may account for all the latest attempts. This samples the dead letters of each other task with an index-only
# scan, and the jobs that keep failing with each error.
HIDDEN_FAILING_SQL = _FAILING_SQL.format(
    attempts="""
    SELECT id, job_id, attempt, error_class, fingerprint, ended_at
      FROM django_pgqueue_jobattempt
     WHERE counted
       AND job_id = ANY(ARRAY(
            SELECT id
              FROM (
                SELECT id, row_number() OVER (PARTITION BY task_path COLLATE "C" ORDER BY id DESC) AS rank_in_group
                  FROM (
                    SELECT id, task_path
                      FROM django_pgqueue_job
                     WHERE status = 'failed'
                       AND finished_at > (SELECT clock_timestamp() - make_interval(secs => %(seconds)s::float8))
                     ORDER BY finished_at DESC, id DESC
                     LIMIT %(dead_letters)s
                  ) AS dead
                 WHERE task_path <> ALL(%(known)s::text[])
                UNION ALL
                SELECT job_id, row_number() OVER (PARTITION BY fingerprint COLLATE "C" ORDER BY id DESC)
                  FROM (
                    SELECT id, job_id, attempt, fingerprint
                      FROM django_pgqueue_jobattempt
                     ORDER BY id DESC
                     LIMIT %(attempts)s
                  ) AS newest
                 WHERE attempt >= 3
              ) AS candidate
             WHERE rank_in_group <= %(sample)s
             ORDER BY rank_in_group
             LIMIT %(limit)s
           ))
    """,
    is_truncated="count(*) >= %(sample)s",
)

# A worker that does not know a job's task postpones the job by at most ten minutes. So this reads a bounded number of
# the jobs that are due in the next ten minutes.
UNKNOWN_TASK_SQL = """
SELECT id, queue_name, task_path, last_error, is_unknown
  FROM (
    SELECT job.*, row_number() OVER (ROWS UNBOUNDED PRECEDING) = 10000 OR position = 1000 AS is_at_limit,
           starts_with(last_error, 'UnknownTask: ')
               AND created_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8) AS is_unknown
      FROM unnest(%(queue_names)s::text[], %(priorities)s::smallint[]) AS span(queue_name, priority)
     CROSS JOIN LATERAL (
            SELECT id, queue_name, task_path, last_error, created_at,
                   row_number() OVER (ORDER BY available_at, id ROWS UNBOUNDED PRECEDING) AS position
              FROM django_pgqueue_job
             WHERE status = 'pending'
               AND queue_name = span.queue_name
               AND priority = span.priority
               AND available_at >= (SELECT clock_timestamp())
               AND available_at <= (SELECT clock_timestamp() + interval '10 min')
             ORDER BY available_at, id
             LIMIT 1000
         ) AS job
     LIMIT 10000
  ) AS postponed
 WHERE is_unknown OR is_at_limit
 LIMIT 12  -- at most 11 rows are only at a limit
"""

# Jobs that were enqueued or last claimed in the future, and were due soon after that. One with a longer delay may have
# been given the right time. This reads a bounded number of pending jobs, and of those in each index of blocked jobs.
FUTURE_JOBS_SQL = """
SELECT id, queue_name, date_part('epoch', written_at) - date_part('epoch', clock_timestamp())
  FROM (
    (SELECT job.*
       FROM unnest(%(queue_names)s::text[], %(priorities)s::smallint[]) AS span(queue_name, priority)
      CROSS JOIN LATERAL (
             SELECT id, queue_name, available_at, COALESCE(claimed_at, created_at) AS written_at
               FROM django_pgqueue_job
              WHERE status = 'pending'
                AND queue_name = span.queue_name
                AND priority = span.priority
                AND available_at > (SELECT clock_timestamp() + make_interval(secs => %(tolerance)s::float8))
              ORDER BY available_at, id
              LIMIT 1000
          ) AS job
      LIMIT 10000)
    UNION ALL
    (SELECT id, queue_name, available_at, COALESCE(claimed_at, created_at)
       FROM django_pgqueue_job
      WHERE status = 'blocked' AND lane_state IS NULL
      LIMIT 1000)
    UNION ALL
    (SELECT id, queue_name, available_at, COALESCE(claimed_at, created_at)
       FROM django_pgqueue_job
      WHERE status = 'blocked' AND lane_state IS NOT NULL
      LIMIT 1000)
  ) AS waiting
 WHERE LEAST(written_at, available_at) > clock_timestamp() + make_interval(secs => %(tolerance)s::float8)
   AND available_at - make_interval(secs => %(tolerance)s::float8) < written_at
"""

# Rows that workers could not write. A changed xmin means that the row has been written since, so it is ignored.
REFUSED_SQL = """
SELECT job.id, job.queue_name, entry.value ->> 'reason'
  FROM django_pgqueue_worker AS worker
 CROSS JOIN LATERAL jsonb_each(worker.refused) AS entry
 CROSS JOIN LATERAL (
        SELECT id, queue_name
          FROM django_pgqueue_job
         WHERE id = entry.key::bigint
           AND xmin::text = entry.value ->> 'row'
       ) AS job
 WHERE seen_at > clock_timestamp() - make_interval(secs => %(seen_within)s::float8)
 ORDER BY job.id
"""

# *claimed_by* is the name of a child, which starts with its worker's name.
LONG_RUNNING_SQL = """
SELECT claimed_by, count(*), min(id), date_part('epoch', clock_timestamp()) - date_part('epoch', max(claimed_at))
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND claimed_at < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
 GROUP BY claimed_by
 ORDER BY min(id)
"""

LONG_JOBS_SQL = """
SELECT DISTINCT ON (task_path) id, task_path, date_part('epoch', clock_timestamp()) - date_part('epoch', claimed_at),
       backend
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND claimed_at < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
   AND isfinite(claimed_at)
   AND lease_until > (SELECT clock_timestamp())
 ORDER BY task_path, claimed_at, id
"""

DEAD_LETTERS_SQL = """
SELECT count(*), max(finished_at)
  FROM (
    SELECT finished_at
      FROM django_pgqueue_job
     WHERE status = 'failed'
     ORDER BY finished_at DESC, id DESC
     LIMIT %(limit)s
  ) AS newest
"""

# The table is small and needs no index. OFFSET 0 keeps the join linear with stale statistics, as in `db.schedules`.
FAILING_SCHEDULES_SQL = """
SELECT schedule.id, schedule.name, progress.problem,
       EXTRACT(EPOCH FROM clock_timestamp() - progress.next_at)::float8, schedule.backend,
       jsonb_build_array(task_path, args, kwargs, keys -> 'metadata')::text
  FROM django_pgqueue_schedule AS schedule
 CROSS JOIN LATERAL (
           SELECT problem, next_at FROM django_pgqueue_scheduleprogress WHERE schedule_id = schedule.id OFFSET 0
       ) AS progress
 WHERE schedule.is_enabled
   AND schedule.retired_at IS NULL
   AND schedule.backend <> ALL(%(ignored)s::text[])
   AND schedule.backend = COALESCE(%(backend)s::text, schedule.backend)
   AND (%(queues)s::text[] IS NULL OR schedule.queue_name = ANY(%(queues)s::text[]))
   AND (progress.problem <> ''
        OR progress.next_at < clock_timestamp() - make_interval(secs => %(later_than)s::float8))
 ORDER BY schedule.name
 LIMIT 100
"""

# The owner names of a worker's children start with the worker's name.
RUNNING_OF_SQL = """
SELECT count(*)
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND starts_with(claimed_by, %(name)s)
"""

# The workers whose `Worker.state` is "draining", if they are alive.
DRAINING_SQL = f"""
SELECT name
  FROM django_pgqueue_worker
 WHERE drained_at IS NOT NULL
   AND (is_claiming OR EXISTS (
            SELECT FROM django_pgqueue_job WHERE status = 'running' AND starts_with(claimed_by, {OWNER_PREFIX_SQL})
       ))
"""


class ReportedWorker(NamedTuple):
    """
    A worker's last heartbeat.

    *seconds_since_loop* is the time since the last iteration of its slowest control loop. Workers of earlier releases
    do not report it. A worker *is_outdated* if it runs 0.2.0 or earlier. One that is started at a *run_interval*
    keeps its row when it *has_stopped*.
    """

    name: str
    hostname: str
    backend: str | None
    serves: dict[str, list[str]] | None
    concurrency: int
    seconds_since_loop: float | None
    seconds_since_seen: float
    is_outdated: bool = False
    is_drained: bool = False
    failing_routines: dict[str, str] | None = None
    run_interval: float | None = None
    has_stopped: bool = False
    seconds_blocked: float | None = None

    @property
    def is_alive(self) -> bool:
        return not self.has_stopped and self.was_seen_within(SILENT_AFTER_SECONDS)

    @property
    def is_ahead_of_clock(self) -> bool:
        """Whether the clock was set back after the last heartbeat, whose age is then unknown."""
        return self.seconds_since_seen < -CLOCK_TOLERANCE_SECONDS

    def was_seen_within(self, seconds: float) -> bool:
        return self.seconds_since_seen <= seconds and not self.is_ahead_of_clock


def reported_workers(connection: Connection) -> list[ReportedWorker]:
    """Return the workers of all backends that have a row, slowest control loop first."""
    return [
        each._replace(serves=_decoded(each.serves), failing_routines=_decoded(each.failing_routines))
        for each in map(ReportedWorker._make, fetch(connection, WORKERS_SQL, {}))
    ]


def _decoded(text: Any) -> Any:
    return text and json.loads(text)


def count_running_of(connection: Connection, worker: ReportedWorker) -> int:
    """Return the number of running jobs that *worker* has claimed."""
    return fetch(connection, RUNNING_OF_SQL, {"name": owner_prefix(worker.name)})[0][0]


def draining_workers(connection: Connection) -> set[str]:
    """Return the names of the drained workers that still have jobs, or have not yet stopped claiming."""
    return {name for (name,) in fetch(connection, DRAINING_SQL, {})}


def count_due(connection: Connection, ranges: Sequence[QueueRange]) -> dict[str, int]:
    """Return the number of due jobs in each queue of *ranges*, capped at COUNT_LIMIT."""
    parameters = {**_range_arrays(ranges), "limit": COUNT_LIMIT}
    return dict(fetch(connection, COUNT_DUE_SQL, parameters)) if ranges else {}


class FailingTask(NamedTuple):
    """
    A task that has failed with *error_class* at least *failures* times *since* a given time.

    *dead_letters* of its jobs have failed permanently. If *is_truncated*, there may be more failures.
    """

    task_path: str
    error_class: str
    failures: int
    is_truncated: bool
    dead_letters: int
    since: datetime
    fingerprints: list[str]
    backend: str
    last_attempt_id: int | None = None
    last_failed_at: float = 0.0  # a Unix time

    @property
    def capped_failures(self) -> int:
        return AtLeast(self.failures) if self.is_truncated else self.failures

    @property
    def error_name(self) -> str:
        return registry.name_of(self.error_class) + (self.http_status and f" ({self.http_status})")

    @property
    def http_status(self) -> str:
        """The status that is part of the error's fingerprint, or ""."""
        return "".join(re.findall(r"-(\d{3})$", self.fingerprints[0]))


def failing_tasks(connection: Connection, within: float) -> list[FailingTask]:
    """Return the tasks that fail repeatedly and have failed in the last *within* seconds."""
    parameters = {"seconds": within, "limit": SCANNED_ATTEMPTS}
    tasks = [FailingTask(*row) for row in fetch(connection, FAILING_SQL, parameters)]
    if fetch(connection, HAS_MORE_FAILURES_SQL, parameters) != [(True,)]:
        return tasks
    known = [task.task_path for task in tasks]
    search = {"dead_letters": SEARCHED_DEAD_LETTERS, "attempts": SEARCHED_ATTEMPTS, "sample": SAMPLED_JOBS}
    rows = fetch(connection, HIDDEN_FAILING_SQL, {**parameters, **search, "known": known})
    return tasks + [task for task in map(FailingTask._make, rows) if task.task_path not in known]


HAS_UNSEARCHED_FAILURES_SQL = """
SELECT ended_at > clock_timestamp() - make_interval(secs => %(seconds)s::float8)
  FROM django_pgqueue_jobattempt
 WHERE id <= (SELECT max(id) - %(limit)s FROM django_pgqueue_jobattempt)
 ORDER BY id DESC
 LIMIT 1
"""


def has_unsearched_failures(connection: Connection, within: float) -> bool:
    """Return whether more attempts failed in the last *within* seconds than `failing_tasks` reads."""
    return fetch(connection, HAS_UNSEARCHED_FAILURES_SQL, {"seconds": within, "limit": SEARCHED_ATTEMPTS}) == [(True,)]


def dead_letters(connection: Connection) -> tuple[int, datetime | None]:
    """Return the number of dead letters, capped at COUNT_LIMIT, and the time of the latest."""
    return fetch(connection, DEAD_LETTERS_SQL, {"limit": COUNT_LIMIT})[0]


DEPENDENTS_SQL = """
SELECT queue_name, count(*)
  FROM (
    SELECT queue_name
      FROM django_pgqueue_job
     WHERE status = 'blocked' AND lane_state = 'dependencies' AND COALESCE(lane, '') = ''
       AND available_at <= statement_timestamp()
     ORDER BY available_at
     LIMIT %(limit)s
  ) AS first
 GROUP BY queue_name
"""


def count_dependents(connection: Connection) -> dict[str, int]:
    """Return the number of due jobs that wait for dependencies, by queue. Their sum is capped at COUNT_LIMIT."""
    return dict(fetch(connection, DEPENDENTS_SQL, {"limit": COUNT_LIMIT}))


def is_unused(connection: Connection) -> bool:
    """Return whether the job table is empty."""
    return not fetch(connection, "SELECT id FROM django_pgqueue_job ORDER BY id DESC LIMIT 1", {})


class FailingSchedule(NamedTuple):
    """An enabled schedule that has a *problem* or, if that is empty, is *late* by that many seconds."""

    id: int
    name: str
    problem: str
    late: float | None
    backend: str
    call: str  # its task path, arguments, keyword arguments and metadata, as a JSON array


def failing_schedules(
    connection: Connection,
    later_than: float,
    ignored: Sequence[str] = (),
    backend: str | None = None,
    queues: Sequence[str] = (),
) -> list[FailingSchedule]:
    """
    Return the schedules that have a problem or are *later_than* seconds overdue, except in *ignored* backends.

    A *backend* or *queues* limit the search.
    """
    parameters = {"later_than": later_than, "ignored": list(ignored), "backend": backend, "queues": [*queues] or None}
    return [FailingSchedule(*row) for row in fetch(connection, FAILING_SCHEDULES_SQL, parameters)]


class JobOfUnknownTask(NamedTuple):
    id: int
    queue_name: str
    task_path: str
    reason: str


def job_of_unknown_task(
    connection: Connection, ranges: Sequence[QueueRange], older_than: float
) -> tuple[JobOfUnknownTask | None, bool]:
    """
    Return a job in *ranges* that a worker postponed because it does not know the task, and whether the search was cut
    short without finding one.

    Jobs enqueued in the last *older_than* seconds are ignored, because a deployment may still be in progress.
    """
    parameters = {**_range_arrays(ranges), "older_than": older_than}
    rows = fetch(connection, UNKNOWN_TASK_SQL, parameters)
    job = next((JobOfUnknownTask(*columns) for *columns, is_unknown in rows if is_unknown), None)
    return job, job is None and bool(rows)


class JobWithFeature(NamedTuple):
    """A job with a value in a *column* that outdated workers ignore."""

    id: int
    queue_name: str
    column: str


# A worker that keeps up leaves no job waiting, so the newest jobs count also if it has already run them.
NEW_FEATURES_SQL = """
SELECT DISTINCT ON (queue_name) id, queue_name,
       CASE WHEN expires_at IS NOT NULL THEN 'expires_at'
            WHEN arg_types IS NOT NULL THEN 'arg_types'
            WHEN timeout IS NOT NULL THEN 'timeout'
            WHEN max_refunds IS NOT NULL THEN 'max_refunds'
            WHEN metadata IS NOT NULL THEN 'metadata'
            ELSE 'dependency_wait' END
  FROM (
    (
        SELECT job.*
          FROM unnest(%(queue_names)s::text[], %(priorities)s::smallint[]) AS span(queue_name, priority)
         CROSS JOIN LATERAL (
                SELECT *
                  FROM django_pgqueue_job
                 WHERE status = 'pending' AND queue_name = span.queue_name AND priority = span.priority
                 ORDER BY available_at, id
                 LIMIT 1000
             ) AS job
         LIMIT %(limit)s
    )
    UNION ALL
    (SELECT * FROM django_pgqueue_job ORDER BY id DESC LIMIT %(limit)s)
  ) AS job
 WHERE backend = %(backend)s
   AND (num_nonnulls(expires_at, arg_types, timeout, max_refunds, metadata) > 0
        OR %(are_alone)s AND status = 'blocked' AND dependency_wait IS NOT NULL)
   AND (finished_at IS NULL OR claimed_by ^@ ANY(%(owner_prefixes)s::text[]))
 ORDER BY queue_name, id
"""


def jobs_with_new_features(
    connection: Connection, backend: str, ranges: Sequence[QueueRange], workers: Sequence[ReportedWorker]
) -> list[JobWithFeature]:
    """
    Return, for each queue, a job that needs a current worker and is unfinished or was run by an outdated one.

    *workers* are all live workers. Dependencies count only if none of them is current, because any of those can
    release the jobs.

    Only the first jobs of *ranges* and the newest jobs are examined, up to COUNT_LIMIT of each.
    """
    parameters = {
        **_range_arrays(ranges),
        "backend": backend,
        "owner_prefixes": [owner_prefix(worker.name) for worker in workers if worker.is_outdated],
        "are_alone": all(worker.is_outdated for worker in workers),
        "limit": COUNT_LIMIT,
    }
    return [JobWithFeature(*row) for row in fetch(connection, NEW_FEATURES_SQL, parameters)]


class FutureJob(NamedTuple):
    id: int
    queue_name: str
    seconds_ahead: float


def future_jobs(connection: Connection, ranges: Sequence[QueueRange]) -> list[FutureJob]:
    """Return blocked jobs, and pending ones in *ranges*, whose due time was computed before the clock was set back."""
    parameters = {**_range_arrays(ranges), "tolerance": CLOCK_TOLERANCE_SECONDS}
    return [FutureJob(*row) for row in fetch(connection, FUTURE_JOBS_SQL, parameters)]


def _range_arrays(ranges: Sequence[QueueRange]) -> dict[str, list]:
    return {
        "queue_names": [queue_range.queue_name for queue_range in ranges],
        "priorities": [queue_range.priority for queue_range in ranges],
    }


class RefusedJob(NamedTuple):
    id: int
    queue_name: str
    reason: str


def refused_jobs(connection: Connection, seen_within: float) -> list[RefusedJob]:
    """Return the jobs whose rows the database refused, according to workers seen in *seen_within* seconds."""
    return [RefusedJob(*row) for row in fetch(connection, REFUSED_SQL, {"seen_within": seen_within})]


CALLS_SQL = """
SELECT task_path, args::text, kwargs::text, arg_types::text, metadata::text, initial_metadata::text, history::text
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
"""


class StoredCall(NamedTuple):
    """The columns of a job that may contain secrets, as `models.calls.call_of` reads them."""

    task_path: str
    pgqueue_args: str
    pgqueue_kwargs: str
    pgqueue_arg_types: str | None
    pgqueue_metadata: str | None
    pgqueue_initial_metadata: str | None
    pgqueue_history: str | None


def stored_calls(connection: Connection, ids: Sequence[int]) -> list[StoredCall]:
    return [StoredCall(*row) for row in fetch(connection, CALLS_SQL, {"ids": list(ids)})] if ids else []


class LongRunning(NamedTuple):
    """The number of long-running *jobs* of one child. The latest of them was claimed *seconds* ago."""

    claimed_by: str
    jobs: int
    first_id: int
    seconds: float


def long_running(connection: Connection, longer_than: float) -> list[LongRunning]:
    """Return, for each child, the jobs that it has been running for more than *longer_than* seconds."""
    return [LongRunning(*row) for row in fetch(connection, LONG_RUNNING_SQL, {"longer_than": longer_than})]


class LongJob(NamedTuple):
    id: int
    task_path: str
    seconds: float
    backend: str


def long_jobs(connection: Connection, longer_than: float) -> list[LongJob]:
    """Return the oldest job of each task that a live worker has been running for more than *longer_than* seconds."""
    return [LongJob(*row) for row in fetch(connection, LONG_JOBS_SQL, {"longer_than": longer_than})]
