"""Read how live jobs and stored schedules call their tasks, so that ``pgqueue doctor`` can compare the current code."""

from typing import NamedTuple

from django_pgqueue.db.base import Connection, execute, fetch

SAMPLE_LIMIT = 20_000


class CallShape(NamedTuple):
    """
    A call signature: the number of *positional* arguments and the *names* of the keyword arguments.

    *jobs* is the number of jobs that use it, and *job_id* is the first of them.
    """

    task_path: str
    positional: int
    names: list[str]
    job_id: int
    jobs: int
    backend: str


# To bound the cost on a large table, this reads only the first live jobs of each status in index order, and the newest.
LIVE_JOBS_SAMPLE = """
    (SELECT {columns}
       FROM django_pgqueue_job
      WHERE status = 'pending'
      ORDER BY queue_name, priority DESC, available_at, id
      LIMIT %(limit)s)
    UNION ALL
    (SELECT {columns} FROM django_pgqueue_job WHERE status = 'blocked' AND lane_state IS NULL
      ORDER BY COALESCE(lane, '') LIMIT %(limit)s)
    UNION ALL
    (SELECT {columns} FROM django_pgqueue_job WHERE status = 'blocked' AND lane_state IS NOT NULL
      ORDER BY lane_state LIMIT %(limit)s)
    UNION ALL
    (SELECT {columns} FROM django_pgqueue_job WHERE status = 'held' ORDER BY status, id LIMIT %(limit)s)
    UNION ALL
    (SELECT {columns}
       FROM (SELECT * FROM django_pgqueue_job ORDER BY id DESC LIMIT %(limit)s) AS newest
      WHERE status IN ('pending', 'blocked', 'held', 'running'))
"""

_CALL_COLUMNS = "id, backend, task_path, args, kwargs"
# The call signatures of live jobs, without the values. A job can be in the sample twice. Duplicates are removed by ID,
# because comparing the arguments would decompress them.
CALLS_SQL = f"""
SELECT task_path, jsonb_array_length(args), names, min(id), count(*), backend
  FROM (SELECT DISTINCT ON (id) * FROM ({LIVE_JOBS_SAMPLE.format(columns=_CALL_COLUMNS)}) AS live) AS job
 CROSS JOIN LATERAL (
        SELECT ARRAY(SELECT jsonb_object_keys(kwargs) ORDER BY 1) AS names
       ) AS named
 WHERE jsonb_typeof(args) = 'array' AND jsonb_typeof(kwargs) = 'object'
 GROUP BY backend, task_path, jsonb_array_length(args), names
 ORDER BY task_path, min(id)
"""


def calls(connection: Connection) -> list[CallShape]:
    """Return the distinct call signatures of live jobs. This extends the open transaction's ``statement_timeout``."""
    execute(connection, "SET LOCAL statement_timeout = '60s'")  # The arguments may add up to gigabytes.
    return [CallShape(*row) for row in fetch(connection, CALLS_SQL, {"limit": SAMPLE_LIMIT})]


class StoredHandler(NamedTuple):
    """The *path* of a handler that a number of live *jobs* store, and whether any of them *is_due* or running."""

    path: str
    job_id: int
    jobs: int
    is_due: bool


# A deploy checks its code before ``migrate``, and the tables of older releases lack the column.
HAS_HANDLERS_SQL = """
SELECT 1 FROM pg_attribute WHERE attrelid = 'django_pgqueue_job'::regclass AND attname = 'on_dead_letter'
"""

_HANDLER_COLUMNS = """id, on_dead_letter ->> 'task_path' AS path,
       status <> 'held' AND available_at <= statement_timestamp() AS is_due"""
HANDLERS_SQL = f"""
SELECT path, min(id), count(*), bool_or(is_due)
  FROM (
    {LIVE_JOBS_SAMPLE.format(columns=_HANDLER_COLUMNS)}
    UNION
    (SELECT {_HANDLER_COLUMNS} FROM django_pgqueue_job WHERE status = 'running' ORDER BY lease_until LIMIT %(limit)s)
  ) AS job
 WHERE path IS NOT NULL
 GROUP BY path
 ORDER BY path
"""


def stored_handlers(connection: Connection) -> list[StoredHandler]:
    if not fetch(connection, HAS_HANDLERS_SQL, {}):
        return []
    return [StoredHandler(*row) for row in fetch(connection, HANDLERS_SQL, {"limit": SAMPLE_LIMIT})]


class StoredSchedule(NamedTuple):
    """An enabled schedule that is not defined in code, with its call signature as in `CallShape`, and its timing."""

    name: str
    task_path: str
    positional: int
    names: list[str]
    expression: str
    every_seconds: int | None
    time_zone: str


# Schedules in code have a fingerprint, and change with the code.
STORED_SCHEDULES_SQL = """
SELECT name, task_path, jsonb_array_length(args),
       ARRAY(SELECT jsonb_object_keys(kwargs) UNION SELECT tick_argument WHERE tick_argument <> ''),
       expression, every_seconds, time_zone
  FROM django_pgqueue_schedule
 WHERE fingerprint IS NULL AND is_enabled AND jsonb_typeof(args) = 'array' AND jsonb_typeof(kwargs) = 'object'
 ORDER BY name
"""


def stored_schedules(connection: Connection) -> list[StoredSchedule]:
    return [StoredSchedule(*row) for row in fetch(connection, STORED_SCHEDULES_SQL, {})]
