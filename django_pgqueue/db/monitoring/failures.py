"""
Find the tasks that keep failing, and count the dead letters.

Each statement reads a bounded number of rows, regardless of the table's size.
"""

import re
from datetime import datetime
from typing import NamedTuple

from django_pgqueue import registry
from django_pgqueue.core.formatting import AtLeast
from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.monitoring.statistics import COUNT_LIMIT

SCANNED_ATTEMPTS = 2_000
# How far back to search for failing tasks that the latest attempts hide, and how many jobs to sample per task.
SEARCHED_DEAD_LETTERS = 100_000
SEARCHED_ATTEMPTS = 20_000
SAMPLED_JOBS = 100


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
        return registry.name_of(self.error_class) + (self.status_code and f" ({self.status_code})")

    @property
    def status_code(self) -> str:
        """The HTTP status or SMTP code that is part of the error's fingerprint, or ""."""
        return "".join(re.findall(r"-(\d{3})$", self.fingerprints[0]))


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
 GROUP BY task_path, error_class, substring(fingerprint FROM '-[0-9]{{3}}$')  -- see `status_code`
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

# Whether the period has attempts beyond the latest, and beyond those that the next statement searches.
HAS_MORE_FAILURES_SQL = """
SELECT (SELECT ended_at FROM django_pgqueue_jobattempt ORDER BY id DESC OFFSET %(limit)s LIMIT 1) > since,
       (
        SELECT ended_at
          FROM django_pgqueue_jobattempt
         WHERE id <= (SELECT max(id) - %(attempts)s FROM django_pgqueue_jobattempt)
         ORDER BY id DESC
         LIMIT 1
       ) > since
  FROM (SELECT clock_timestamp() - make_interval(secs => %(seconds)s::float8)) AS period(since)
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
    is_truncated="sum(count(*)) OVER (PARTITION BY task_path) >= %(sample)s"
    " OR (SELECT count(*) FROM latest) >= %(limit)s",
)


def failing_tasks(connection: Connection, within: float) -> tuple[list[FailingTask], bool]:
    """Return the tasks that fail repeatedly and have failed in the last *within* seconds, and if any may be missing."""
    parameters = {"seconds": within, "limit": SCANNED_ATTEMPTS}
    tasks = [FailingTask(*row) for row in fetch(connection, FAILING_SQL, parameters)]
    [(has_more, is_partial)] = fetch(connection, HAS_MORE_FAILURES_SQL, {**parameters, "attempts": SEARCHED_ATTEMPTS})
    if has_more:
        known = [task.task_path for task in tasks]
        search = {"dead_letters": SEARCHED_DEAD_LETTERS, "attempts": SEARCHED_ATTEMPTS, "sample": SAMPLED_JOBS}
        rows = fetch(connection, HIDDEN_FAILING_SQL, {**parameters, **search, "known": known})
        tasks += [task for task in map(FailingTask._make, rows) if task.task_path not in known]
    return tasks, bool(is_partial)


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


def dead_letters(connection: Connection) -> tuple[int, datetime | None]:
    """Return the number of dead letters, capped at COUNT_LIMIT, and the time of the latest."""
    return fetch(connection, DEAD_LETTERS_SQL, {"limit": COUNT_LIMIT})[0]
