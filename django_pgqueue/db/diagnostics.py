"""
Database diagnostics for ``pgqueue doctor``: what holds back vacuum, dead rows, indexes and autovacuum settings.

The catalogs and statistics views used here need no privileges, but an unprivileged role does not see the state and age
of other roles' sessions.
"""

from typing import NamedTuple

from .base import Connection, fetch
from .schema import relations

# Vacuum cannot remove a dead row while a snapshot may still see it. Each of these holds an old snapshot; age() counts
# the transactions started since.
HOLDERS_SQL = """
SELECT kind, name, pid, state, seconds, transactions
  FROM (
    SELECT 'session' AS kind, application_name AS name, pid, state,
           EXTRACT(EPOCH FROM clock_timestamp() - xact_start)::float8 AS seconds,
           GREATEST(age(backend_xmin), age(backend_xid)) AS transactions
      FROM pg_stat_activity
     WHERE pid <> pg_backend_pid()
       AND backend_type = 'client backend'
       AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL)
       AND (datname = current_database() OR backend_xid IS NOT NULL)
    UNION ALL
    SELECT 'slot', slot_name, 0, CASE WHEN active THEN 'active' ELSE 'inactive' END, NULL,
           GREATEST(age(xmin), age(catalog_xmin))
      FROM pg_replication_slots
     WHERE xmin IS NOT NULL
    UNION ALL
    SELECT 'prepared', gid, 0, NULL, EXTRACT(EPOCH FROM clock_timestamp() - prepared)::float8, age(transaction)
      FROM pg_prepared_xacts
    UNION ALL
    SELECT 'standby', application_name, pid, state, NULL, age(backend_xmin)
      FROM pg_stat_replication
     WHERE backend_xmin IS NOT NULL
  ) AS holder
 ORDER BY transactions DESC NULLS LAST
 LIMIT 3
"""

TABLES_SQL = """
SELECT statistics.relname, n_live_tup, n_dead_tup, pg_table_size(relid),
       EXTRACT(EPOCH FROM clock_timestamp() - GREATEST(last_vacuum, last_autovacuum))::float8,
       class.reloptions @> ARRAY['autovacuum_enabled=false'],
       COALESCE((SELECT split_part(option, '=', 2)::float8
                   FROM unnest(class.reloptions) AS option
                  WHERE option LIKE 'autovacuum_vacuum_scale_factor=%%'),
                current_setting('autovacuum_vacuum_scale_factor')::float8)
  FROM pg_stat_user_tables AS statistics
  JOIN pg_class AS class ON class.oid = relid
 WHERE relid IN (
           'django_pgqueue_job'::regclass, 'django_pgqueue_jobattempt'::regclass, 'django_pgqueue_worker'::regclass
       )
 ORDER BY statistics.relname
"""

INDEXES_SQL = """
SELECT indexrelid::regclass::text, indisvalid, indisunique, COALESCE(idx_scan, 0), pg_relation_size(indexrelid),
       GREATEST(class.reltuples, 0)::float8
  FROM pg_index
  JOIN pg_class AS class ON class.oid = indexrelid
  LEFT JOIN pg_stat_user_indexes USING (indexrelid)
 WHERE pg_index.indrelid IN (SELECT to_regclass(unnest(%(tables)s::text[])))
 ORDER BY 1
"""

SETTINGS_SQL = """
SELECT current_setting('autovacuum')::bool AND current_setting('track_counts')::bool,
       current_setting('default_transaction_isolation'),
       EXTRACT(EPOCH FROM clock_timestamp())::float8,
       pg_has_role('pg_read_all_stats', 'USAGE')
"""

_OTHER_WAITING = """
    (SELECT * FROM django_pgqueue_job WHERE status = 'blocked' AND lane_state IS NULL
      ORDER BY COALESCE(lane, '') LIMIT %(limit)s)
    UNION ALL
    (SELECT * FROM django_pgqueue_job WHERE status = 'blocked' AND lane_state IS NOT NULL
      ORDER BY lane_state LIMIT %(limit)s)
    UNION ALL
    (SELECT * FROM django_pgqueue_job WHERE status = 'held' ORDER BY status, id LIMIT %(limit)s)
"""

# The call signatures of live jobs, without the values. To bound the cost on a large table, this reads only the first
# jobs of each status in index order, and the newest jobs.
_CALLS_SQL = """
SELECT task_path, jsonb_array_length(args), names, min(id), count(*), backend
  FROM (
    (SELECT id, backend, task_path, args, kwargs
       FROM django_pgqueue_job
      WHERE status = 'pending'
      ORDER BY queue_name, priority DESC, available_at, id
      LIMIT %(limit)s)
    UNION
    SELECT id, backend, task_path, args, kwargs FROM ({others}) AS waiting
    UNION
    (SELECT id, backend, task_path, args, kwargs
       FROM (SELECT * FROM django_pgqueue_job ORDER BY id DESC LIMIT %(limit)s) AS newest
      WHERE status IN ('pending', 'blocked', 'held', 'running'))
  ) AS job
 CROSS JOIN LATERAL (
        SELECT ARRAY(SELECT jsonb_object_keys(kwargs) ORDER BY 1) AS names
       ) AS named
 WHERE jsonb_typeof(args) = 'array' AND jsonb_typeof(kwargs) = 'object'
 GROUP BY backend, task_path, jsonb_array_length(args), names
 ORDER BY task_path, min(id)
"""
CALLS_SQL = _CALLS_SQL.format(others=_OTHER_WAITING)
# ``doctor --tasks`` runs before ``migrate``, and the tables of earlier releases lack that column.
OLD_CALLS_SQL = _CALLS_SQL.format(others="TABLE django_pgqueue_job LIMIT 0")
HAS_STATE_SQL = "SELECT 1 FROM pg_attribute WHERE attrelid = 'django_pgqueue_job'::regclass AND attname = 'lane_state'"
SCANNED_CALLS = 20_000

# Schedules in code have a fingerprint, and change with the code.
STORED_SCHEDULES_SQL = """
SELECT name, task_path, jsonb_array_length(args),
       ARRAY(SELECT jsonb_object_keys(kwargs) UNION SELECT tick_argument WHERE tick_argument <> '')
  FROM django_pgqueue_schedule
 WHERE fingerprint IS NULL AND is_enabled AND jsonb_typeof(args) = 'array' AND jsonb_typeof(kwargs) = 'object'
 ORDER BY name
"""

# Workers need no privilege on sequences. Without one, the position of the jobs' sequence is found by taking an id.
SEQUENCE_SQL = """
SELECT name, CASE WHEN has_sequence_privilege(name, 'SELECT, USAGE') THEN COALESCE(pg_sequence_last_value(name), 0)
                  WHEN %(table)s = 'django_pgqueue_job' AND has_table_privilege('django_pgqueue_job', 'INSERT')
                       AND NOT current_setting('transaction_read_only')::bool THEN (SELECT pgqueue_job_ids(1)) - 1 END
  FROM pg_get_serial_sequence(%(table)s, 'id') AS name
"""


class Holder(NamedTuple):
    """
    The holder of an old snapshot: a ``session``, a replication ``slot``, a ``prepared`` transaction or a ``standby``.

    The snapshot's age is given in *transactions* and, if known, in *seconds*.
    """

    kind: str
    name: str
    pid: int
    state: str | None
    seconds: float | None
    transactions: int | None


class Table(NamedTuple):
    """One of the queue's tables, with estimated numbers of *live* and *dead* rows."""

    name: str
    live: int
    dead: int
    size: int
    seconds_since_vacuum: float | None
    has_no_autovacuum: bool | None
    scale_factor: float


class Index(NamedTuple):
    """An index on one of the queue's tables, with its estimated number of *entries*."""

    name: str
    is_valid: bool
    is_unique: bool
    scans: int
    size: int
    entries: float


class Settings(NamedTuple):
    """The server's settings, and its *clock* as a Unix timestamp."""

    has_autovacuum: bool
    isolation_level: str
    clock: float
    sees_all_sessions: bool


class Call(NamedTuple):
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


class StoredSchedule(NamedTuple):
    """An enabled schedule that is not defined in code, with its call signature as in `Call`."""

    name: str
    task_path: str
    positional: int
    names: list[str]


def holders(connection: Connection) -> list[Holder]:
    """Return the three oldest snapshots that hold back vacuum, oldest first."""
    return [Holder(*row) for row in fetch(connection, HOLDERS_SQL, {})]


def tables(connection: Connection) -> list[Table]:
    return [Table(*row) for row in fetch(connection, TABLES_SQL, {})]


def indexes(connection: Connection, tables: list[str]) -> list[Index]:
    return [Index(*row) for row in fetch(connection, INDEXES_SQL, {"tables": tables})]


def settings(connection: Connection) -> Settings:
    return Settings(*fetch(connection, SETTINGS_SQL, {})[0])


def calls(connection: Connection) -> list[Call]:
    """Return the distinct call signatures of live jobs."""
    sql = CALLS_SQL if fetch(connection, HAS_STATE_SQL, {}) else OLD_CALLS_SQL
    return [Call(*row) for row in fetch(connection, sql, {"limit": SCANNED_CALLS})]


def stored_schedules(connection: Connection) -> list[StoredSchedule]:
    if not relations(connection, ["django_pgqueue_schedule"]):  # as in the first release
        return []
    return [StoredSchedule(*row) for row in fetch(connection, STORED_SCHEDULES_SQL, {})]


def lagging_sequence(connection: Connection, table: str) -> str | None:
    """Return the sequence of the ids of *table*, if it is known to be behind the largest one."""
    if not fetch(connection, "SELECT has_table_privilege(%(table)s, 'SELECT')", {"table": table})[0][0]:
        return None
    [(largest,)] = fetch(connection, f"SELECT max(id) FROM {table}", {})  # first, because both keep growing
    [(name, position)] = fetch(connection, SEQUENCE_SQL, {"table": table})
    return name if None not in (largest, position) and position < largest else None
