"""
What people and monitoring ask: which workers live, whether they work, and what keeps jobs from being done.

How long jobs have waited is answered by `scan_queues`. Each statement reads a limited number of rows, however many there are.
"""

import json
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from .base import Connection, fetch
from .scan import QueueRange

COUNT_LIMIT = 10_000  # nobody counts on
SCANNED_ATTEMPTS = 2_000
# How far back to search for failing tasks that those attempts hide, and how many jobs of each to read.
SEARCHED_DEAD_LETTERS = 100_000
SEARCHED_ATTEMPTS = 20_000
SAMPLED_JOBS = 100

# There are only a few workers, so this needs no index. A worker of an earlier release has no backend and no turned_at.
# One that has ended as it should has no row.
WORKERS_SQL = """
SELECT name, hostname, backend, serves::text, concurrency,
       EXTRACT(EPOCH FROM clock_timestamp() - turned_at)::float8,
       EXTRACT(EPOCH FROM clock_timestamp() - seen_at)::float8
  FROM django_pgqueue_worker
 ORDER BY turned_at NULLS FIRST, name
"""

# The ranges that the bands of a queue have in the index are counted, together up to the limit.
COUNT_DUE_SQL = """
SELECT queue.name, due.jobs
  FROM (SELECT DISTINCT unnest(%(queue_names)s::text[])) AS queue(name)
 CROSS JOIN LATERAL (
        SELECT count(*) AS jobs
          FROM (
            SELECT
              FROM unnest(%(queue_names)s::text[], %(priorities)s::smallint[]) AS band(queue_name, priority)
             CROSS JOIN LATERAL (
                    SELECT
                      FROM django_pgqueue_job
                     WHERE status = 'pending'
                       AND queue_name = band.queue_name
                       AND priority = band.priority
                       AND available_at <= (SELECT clock_timestamp())
                     ORDER BY available_at, id
                     LIMIT %(limit)s
                 ) AS of_band
             WHERE band.queue_name = queue.name
             LIMIT %(limit)s
          ) AS counted
     ) AS due
"""

# The latest attempts that failed, of jobs that are not done yet: those that somebody has requeued have begun anew, and
# have no attempts. A task fails again and again if one of its jobs has failed for good, or for the third time.
#
# Jobs that fail lie far apart in the table, and side by side in the index of dead letters. So that is asked first. A
# full join is never a nested loop, which the planner would choose while it believes that nothing fails.
_FAILING_SQL = """
WITH latest AS MATERIALIZED ({attempts}), recent AS (
    SELECT *, row_number() OVER of_job <= first_value(attempt) OVER of_job AS is_since_requeue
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
       count(DISTINCT job_id) FILTER (WHERE status = 'failed'),
       min(ended_at), min(fingerprint), min(fingerprint) = max(fingerprint),
       (SELECT backend FROM django_pgqueue_job WHERE id = max(failure.job_id))
  FROM failure
 WHERE task_path IS NOT NULL
 GROUP BY task_path, error_class
HAVING max(ended_at) > clock_timestamp() - make_interval(secs => %(seconds)s::float8)
   AND bool_or(status = 'failed' OR attempt >= 3)
 ORDER BY count(*) DESC, task_path, error_class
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

# One task may have caused all of the latest attempts. This samples the dead letters of each other task, from their
# index alone, and the jobs that keep failing with each error.
HIDDEN_FAILING_SQL = _FAILING_SQL.format(
    attempts="""
    SELECT id, job_id, attempt, error_class, fingerprint, ended_at
      FROM django_pgqueue_jobattempt
     WHERE counted
       AND job_id = ANY(ARRAY(
            SELECT id
              FROM (
                SELECT id, row_number() OVER (PARTITION BY task_path COLLATE "C" ORDER BY id DESC) AS place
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
             WHERE place <= %(sample)s
             ORDER BY place
             LIMIT %(limit)s
           ))
    """,
    is_truncated="count(*) >= %(sample)s",
)

# A worker that does not know a job's task puts the job off, by ten minutes at most. So such jobs stand among those that
# are due in the next ten minutes, of which a limited number is read.
UNKNOWN_TASK_SQL = """
SELECT id, queue_name, task_path, last_error
  FROM (
    SELECT job.*
      FROM unnest(%(queue_names)s::text[], %(priorities)s::smallint[]) AS band(queue_name, priority)
     CROSS JOIN LATERAL (
            SELECT id, queue_name, task_path, last_error, created_at
              FROM django_pgqueue_job
             WHERE status = 'pending'
               AND queue_name = band.queue_name
               AND priority = band.priority
               AND available_at >= (SELECT clock_timestamp())
               AND available_at <= (SELECT clock_timestamp() + interval '10 min')
             ORDER BY available_at, id
             LIMIT 1000
         ) AS job
     LIMIT 10000
  ) AS put_off
 WHERE starts_with(last_error, 'UnknownTask: ')
   AND created_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
 LIMIT 1
"""

# The rows that workers could not write. The xmin changes when someone has written the row since: then it no longer
# counts.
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

# *claimed_by* is the name of a child, which begins with that of its worker.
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

# There are few schedules.
FAILING_SCHEDULES_SQL = """
SELECT schedule.id, schedule.name, progress.problem,
       EXTRACT(EPOCH FROM clock_timestamp() - progress.next_at)::float8, schedule.backend
  FROM django_pgqueue_schedule AS schedule
  JOIN django_pgqueue_scheduleprogress AS progress ON progress.schedule_id = schedule.id
 WHERE schedule.is_enabled
   AND schedule.retired_at IS NULL
   AND (progress.problem <> ''
        OR progress.next_at < clock_timestamp() - make_interval(secs => %(later_than)s::float8))
 ORDER BY schedule.name
 LIMIT 100
"""

# The jobs that a child has claimed are named after its worker.
RUNNING_OF_SQL = """
SELECT count(*)
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND starts_with(claimed_by, %(name)s)
"""


class ReportedWorker(NamedTuple):
    """
    A worker as it last reported itself, *seen_for* seconds ago.

    Its slowest control loop had turned *turned_for* seconds ago, or it is of an earlier release and does not say so.
    """

    name: str
    hostname: str
    backend: str | None
    serves: dict[str, list[str]] | None
    concurrency: int
    seconds_since_loop: float | None
    seconds_since_seen: float


def reported_workers(connection: Connection) -> list[ReportedWorker]:
    """Return the workers of all backends that have not ended as they should, the one with the slowest loop first."""
    return [
        ReportedWorker(name, hostname, backend, serves and json.loads(serves), *others)
        for name, hostname, backend, serves, *others in fetch(connection, WORKERS_SQL, {})
    ]


def count_running_of(connection: Connection, worker: ReportedWorker) -> int:
    """Return how many jobs *worker* has claimed and nobody has taken back."""
    return fetch(connection, RUNNING_OF_SQL, {"name": f"{worker.name}:"})[0][0]


def count_due(connection: Connection, ranges: Sequence[QueueRange]) -> dict[str, int]:
    """Return how many jobs of each queue in *bands* could run now, COUNT_LIMIT if there are more."""
    parameters = {
        "queue_names": [queue_range.queue_name for queue_range in ranges],
        "priorities": [queue_range.priority for queue_range in ranges],
        "limit": COUNT_LIMIT,
    }
    return dict(fetch(connection, COUNT_DUE_SQL, parameters)) if ranges else {}


class FailingTask(NamedTuple):
    """
    A task whose attempts have failed with *error_class*, at least *failures* times since the moment *since*.

    *dead_letters* of its jobs have failed for good. *is_truncated* says that there may be more failures.
    """

    task_path: str
    error_class: str
    failures: int
    is_truncated: bool
    dead_letters: int
    since: datetime
    fingerprint: str
    has_one_fingerprint: bool
    backend: str


def failing_tasks(connection: Connection, within: float) -> list[FailingTask]:
    """Return the tasks that fail again and again, and have failed in the last *within* seconds."""
    parameters = {"seconds": within, "limit": SCANNED_ATTEMPTS}
    tasks = [FailingTask(*row) for row in fetch(connection, FAILING_SQL, parameters)]
    if fetch(connection, HAS_MORE_FAILURES_SQL, parameters) != [(True,)]:
        return tasks
    known = [task.task_path for task in tasks]
    search = {"dead_letters": SEARCHED_DEAD_LETTERS, "attempts": SEARCHED_ATTEMPTS, "sample": SAMPLED_JOBS}
    rows = fetch(connection, HIDDEN_FAILING_SQL, {**parameters, **search, "known": known})
    return tasks + [task for task in map(FailingTask._make, rows) if task.task_path not in known]


def dead_letters(connection: Connection) -> tuple[int, datetime | None]:
    """Return how many jobs have failed for good, COUNT_LIMIT if there are more, and when the last did."""
    return fetch(connection, DEAD_LETTERS_SQL, {"limit": COUNT_LIMIT})[0]


def is_unused(connection: Connection) -> bool:
    """Whether there is no job."""
    return not fetch(connection, "SELECT id FROM django_pgqueue_job ORDER BY id DESC LIMIT 1", {})


class Schedule(NamedTuple):
    """A schedule that is on, and has a *problem* or, if that is empty, is only *late*, by so many seconds."""

    id: int
    name: str
    problem: str
    late: float | None
    backend: str


def failing_schedules(connection: Connection, later_than: float) -> list[Schedule]:
    """Return the schedules with a problem, and those whose next run is more than *later_than* seconds overdue."""
    return [Schedule(*row) for row in fetch(connection, FAILING_SCHEDULES_SQL, {"later_than": later_than})]


class JobOfUnknownTask(NamedTuple):
    id: int
    queue_name: str
    task_path: str
    reason: str


def job_of_unknown_task(
    connection: Connection, ranges: Sequence[QueueRange], older_than: float
) -> JobOfUnknownTask | None:
    """
    Return a job of *bands* that a worker has put off because it does not know the task, if there is one.

    Jobs that were enqueued in the last *older_than* seconds do not count: workers may know their tasks soon.
    """
    parameters = {
        "queue_names": [queue_range.queue_name for queue_range in ranges],
        "priorities": [queue_range.priority for queue_range in ranges],
        "older_than": older_than,
    }
    rows = fetch(connection, UNKNOWN_TASK_SQL, parameters)
    return JobOfUnknownTask(*rows[0]) if rows else None


class RefusedJob(NamedTuple):
    id: int
    queue_name: str
    reason: str


def refused_jobs(connection: Connection, seen_within: float) -> list[RefusedJob]:
    """Return the jobs whose rows the database refused to write, as reported by workers in *seen_within* seconds."""
    return [RefusedJob(*row) for row in fetch(connection, REFUSED_SQL, {"seen_within": seen_within})]


class LongRunning(NamedTuple):
    """How many *jobs* one child has been running for long; the last of them was claimed *seconds* ago."""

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
