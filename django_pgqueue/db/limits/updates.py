"""Update the limits stored in live jobs. See `worker.child.limit_updater`."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from django_pgqueue.core.jsonb import dump_jsonb
from django_pgqueue.core.keys import Group, Keys
from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.check_kinds import IS_START
from django_pgqueue.db.notifications import notify_queues_sql
from django_pgqueue.db.tenants import schema_sql

from ..workers import IS_NEWER


class LiveJob(NamedTuple):
    """The columns that determine a job's group. *args* and *kwargs* are JSON; *version* is the row's ``xmin``."""

    id: int
    task_path: str
    queue_name: str
    args: str
    kwargs: str
    group: Group | None
    version: str = ""
    arg_types: str | None = None
    schema: str | None = None  # see `db.tenants`


# The queues served by live workers that started after this one.
NEWER_WORKERS_SQL = f"""
SELECT serves::text
  FROM django_pgqueue_worker
 WHERE backend = %(backend)s
   AND {IS_NEWER}
"""


def newer_workers(connection: Connection, backend: str, name: str) -> list[dict[str, list[str]]]:
    """Return the queues of each live worker that started after the worker *name*, as ``Queues.of`` takes them."""
    return [
        json.loads(serves) for (serves,) in fetch(connection, NEWER_WORKERS_SQL, {"backend": backend, "worker": name})
    ]


_COLUMNS = f"""id, task_path, queue_name, args::text, kwargs::text, arg_types::text, {schema_sql()},
           lane, lane_limit, lane_rate, lane_seconds, lane_waits, xmin::text"""

# The next jobs of each rate-limited group: its first pending job (a postponed retry) and its first blocked job.
RATE_LIMITED_SQL = f"""
WITH RECURSIVE lane AS (
    (
        SELECT lane AS name, 1 AS position
          FROM django_pgqueue_lanecall
         WHERE {IS_START} AND lane > %(after)s
         ORDER BY lane
         LIMIT 1
    )
    UNION ALL
    SELECT following.lane, position + 1
      FROM lane
     CROSS JOIN LATERAL (
            SELECT lane FROM django_pgqueue_lanecall WHERE {IS_START} AND lane > name ORDER BY lane LIMIT 1
         ) AS following
     WHERE position < %(limit)s
)
SELECT name, position, job.*
  FROM lane
  LEFT JOIN LATERAL (
        SELECT first.*
          FROM unnest(ARRAY['pending', 'blocked']) AS state
         CROSS JOIN LATERAL (
                SELECT {_COLUMNS}
                  FROM django_pgqueue_job AS job
                 WHERE job.lane = name AND status = state AND status IN ('pending', 'blocked', 'running')
                 ORDER BY priority * -1, id
                 LIMIT 1
             ) AS first
     ) AS job ON true
 ORDER BY position
"""


def rate_limited(connection: Connection, after: str, limit: int) -> tuple[list[LiveJob], str | None]:
    """
    Return the next jobs of the *limit* rate-limited groups that sort after *after*.

    Also return the last of these groups, or ``None`` if there are no more.
    """
    jobs = []
    last_group = None
    for name, position, job_id, *columns in fetch(connection, RATE_LIMITED_SQL, {"after": after, "limit": limit}):
        if job_id is not None:
            jobs.append(_live_job([job_id, *columns]))
        if position == limit:
            last_group = name
    return jobs, last_group


# task_path isn't indexed, so this reads all live jobs, each status through its own partial index.
SAME_LIMITS_SQL = """
SELECT id
  FROM (
    SELECT * FROM django_pgqueue_job WHERE status = 'running'
    UNION ALL
    SELECT * FROM django_pgqueue_job WHERE status = 'pending'
    UNION ALL
    SELECT * FROM django_pgqueue_job WHERE status = 'blocked' AND lane IS NOT NULL
    UNION ALL
    SELECT * FROM django_pgqueue_job WHERE status = 'held'
  ) AS job
 WHERE task_path = %(task_path)s
   AND (split_part(lane, ':', 1), lane_limit, lane_rate, lane_seconds) IS NOT DISTINCT FROM
       (split_part(%(lane)s::text, ':', 1), %(lane_limit)s::smallint, %(lane_rate)s::int, %(lane_seconds)s::float8)
 ORDER BY id
"""


def with_same_limits(connection: Connection, job: LiveJob) -> list[int]:
    """Return the ids of the live jobs with the same task and limits as *job*."""
    parameters = {"task_path": job.task_path, **Keys(group=job.group).columns}
    return [job_id for (job_id,) in fetch(connection, SAME_LIMITS_SQL, parameters)]


# The inner LIMIT bounds the cost, whatever else is waiting. Starting at the claimed job avoids the index entries of
# earlier jobs that vacuum hasn't removed.
NEXT_WITHOUT_LIMITS_SQL = """
SELECT id
  FROM (
    SELECT id, task_path, lane
      FROM django_pgqueue_job
     WHERE status = 'pending' AND queue_name = %(queue_name)s AND priority = %(priority)s
       AND available_at BETWEEN to_timestamp(%(available_at)s) AND statement_timestamp()
     ORDER BY available_at, id
     LIMIT %(limit)s
  ) AS job
 WHERE task_path = %(task_path)s AND lane IS NULL
"""


def next_without_limits(connection: Connection, claimed: ClaimedJob, limit: int) -> list[int]:
    """Return the ids of the jobs of the same task that have no group, among the *limit* due jobs after *claimed*."""
    parameters = {
        "queue_name": claimed.queue_name,
        "priority": claimed.priority,
        "available_at": claimed.available_at,
        "task_path": claimed.task_path,
        "limit": limit,
    }
    return [job_id for (job_id,) in fetch(connection, NEXT_WITHOUT_LIMITS_SQL, parameters)]


RUNNING_SQL = """
SELECT id FROM django_pgqueue_job WHERE status = 'running' AND task_path = ANY(%(task_paths)s::text[])
"""


def running(connection: Connection, jobs: Sequence[LiveJob]) -> list[int]:
    """Return the ids of the running jobs that have the same task as one of *jobs*."""
    return [job_id for (job_id,) in fetch(connection, RUNNING_SQL, {"task_paths": [job.task_path for job in jobs]})]


READ_SQL = f"""
SELECT {_COLUMNS} FROM django_pgqueue_job WHERE id = ANY(%(ids)s::bigint[]) AND finished_at IS NULL
"""


def read(connection: Connection, ids: Sequence[int]) -> list[LiveJob]:
    """Return the live jobs among *ids*."""
    return [_live_job(row) for row in fetch(connection, READ_SQL, {"ids": list(ids)})]


# Store the new group and limits. A pending job is blocked until it fits them, unless an operator forced its start or it
# is a retry in an ordered group. If such a retry was waiting for the old rate, it becomes due now, and the trigger
# postpones it as the new rate requires. A running job that changes its group gets the admission 'none', so that the new
# group has to admit its retry.
UPDATE_SQL = f"""
WITH updated AS (
    UPDATE django_pgqueue_job AS job
       SET (lane, lane_limit, lane_rate, lane_seconds, lane_waits, status, lane_state, admission, available_at) = (
               SELECT new.lane, new.lane_limit, new.lane_rate, new.lane_seconds, new.lane_waits, changed.status,
                      CASE WHEN new.lane IS NULL THEN NULL
                           WHEN changed.status = job.status THEN lane_state
                           WHEN lane_state = 'first' AND new.lane = job.lane THEN 'first'
                           WHEN available_at > clock_timestamp() THEN 'scheduled' END,
                      CASE WHEN changed.status <> job.status OR new.lane IS NULL THEN NULL
                           WHEN new.lane = job.lane OR admission = 'forced' THEN admission
                           WHEN job.status = 'running' THEN 'none' END,
                      CASE WHEN job.status = 'blocked' AND new.lane IS NULL
                           THEN GREATEST(available_at, clock_timestamp())
                           WHEN is_retry AND EXISTS (
                               SELECT FROM django_pgqueue_lanecall
                                WHERE lane = job.lane AND {IS_START}
                                  AND available_at IN (due_at, started_at + make_interval(secs => job.lane_seconds))
                           ) THEN clock_timestamp()
                           ELSE available_at END
                 FROM jsonb_to_record(%(groups)s::jsonb -> id::text)
                          AS new(lane text, lane_limit smallint, lane_rate int, lane_seconds float8, lane_waits bool),
                      LATERAL (
                          SELECT job.status = 'pending' AND new.lane = job.lane AND new.lane_limit IS NULL
                                 AND (started_at IS NOT NULL OR available_at > clock_timestamp()) AS is_retry
                      ) AS kind,
                      LATERAL (
                          SELECT CASE WHEN job.status NOT IN ('pending', 'blocked') THEN job.status
                                      WHEN new.lane IS NULL OR is_retry THEN 'pending'
                                      WHEN admission = 'forced' THEN job.status
                                      ELSE 'blocked' END AS status
                      ) AS changed
           )
     WHERE id = ANY(ARRAY(
            SELECT id
              FROM django_pgqueue_job
             WHERE id = ANY(%(ids)s::bigint[]) AND xmin::text = %(versions)s::jsonb ->> id::text
               FOR NO KEY UPDATE SKIP LOCKED
           ))
    RETURNING id, queue_name, available_at
), notified AS ({notify_queues_sql("updated")})
SELECT id, (SELECT count(*) FROM notified) FROM updated
"""


def update(connection: Connection, jobs: Sequence[LiveJob]) -> set[int]:
    """Write the groups and limits of *jobs*, skipping rows that are locked or have changed. Return the ids written."""
    parameters = {
        "ids": [job.id for job in jobs],
        "versions": dump_jsonb({job.id: job.version for job in jobs}),
        "groups": dump_jsonb({job.id: Keys(group=job.group).columns for job in jobs}),
    }
    return {job_id for job_id, _ in fetch(connection, UPDATE_SQL, parameters)}


def _live_job(row: Sequence[Any]) -> LiveJob:
    job_id, task_path, queue_name, args, kwargs, arg_types, schema, name, *limits, version = row
    group = None if name is None else Group(name, *limits)
    return LiveJob(job_id, task_path, queue_name, args, kwargs, group, version, arg_types, schema)
