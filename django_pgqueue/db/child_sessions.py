"""
Find the sessions that a worker's child has left open, so that they can be ended and their locks released.

A session belongs to a child if it has the child's random token in its ``application_name``, and the same login role.
"""

from collections.abc import Collection, Iterable
from datetime import datetime
from typing import NamedTuple

from psycopg import sql

from django_pgqueue.core.names import IS_TASK_SESSION_SQL, task_session

from .base import Connection, as_login_role, fetch


class ChildSession(NamedTuple):
    """A session that *may_end* if its client has been silent for long enough, and it isn't recording an outcome."""

    pid: int
    query_start: datetime
    database: str
    may_end: bool


OWNERS_SQL = """
SELECT DISTINCT claimed_by
  FROM django_pgqueue_job
 WHERE status = 'running'
"""


def names_with_running_jobs(connection: Connection) -> set[str]:
    """Return the names of the task sessions of all children that have a running job."""
    return _names(connection, OWNERS_SQL)


def _names(connection: Connection, owners_sql: str) -> set[str]:
    return {task_session(claimed_by) for (claimed_by,) in fetch(connection, owners_sql, {}) if claimed_by}


# If the job table is a copy, its rows name live children, whose leases are renewed in another schema.
TABLES_SQL = """
SELECT oid::regclass::text
  FROM pg_class
 WHERE relname = 'django_pgqueue_job'
   AND relkind = 'r'
   AND relpersistence <> 't'
   AND has_schema_privilege(relnamespace, 'USAGE')
   AND has_table_privilege(oid, 'SELECT')
"""

LIVE_OWNERS_SQL = """
SELECT DISTINCT claimed_by
  FROM {table}
 WHERE status = 'running'
   AND lease_until > clock_timestamp()
"""


def names_with_leases(connection: Connection) -> set[str]:
    """In a transaction, return the names of the task sessions of all children that have a lease in any schema."""
    with as_login_role(connection):
        tables = [table.replace("%", "%%") for (table,) in fetch(connection, TABLES_SQL, {})]
        return {name for table in tables for name in _names(connection, LIVE_OWNERS_SQL.format(table=table))}


# A COMMIT, and any statement of a control loop, ends by itself. Its outcome would otherwise be lost.
SESSIONS_SQL = f"""
SELECT pid, query_start, datname,
       query_start < clock_timestamp() - make_interval(secs => %(unused_seconds)s::float8)
           AND (state <> 'active' OR ({IS_TASK_SESSION_SQL} AND query <> 'COMMIT'))
  FROM pg_stat_activity
 WHERE application_name = ANY(%(names)s::text[])
   AND usename = session_user
   AND query_start IS NOT NULL
"""


def find_all(connection: Connection, names: Collection[str], unused_seconds: float) -> list[ChildSession]:
    """In a transaction, return the sessions with these *names*. They may end after *unused_seconds* of silence."""
    return _find(connection, SESSIONS_SQL, names, unused_seconds)


LOCKING_SESSIONS_SQL = f"""{SESSIONS_SQL}
   AND datname = current_database()
   AND (state <> 'idle' OR pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory'))
"""


def find_locking(connection: Connection, names: Collection[str], unused_seconds: float) -> list[ChildSession]:
    """Like `find_all`, but return only the sessions that are in this database and may hold a lock."""
    return _find(connection, LOCKING_SESSIONS_SQL, names, unused_seconds)


def _find(connection: Connection, statement: str, names: Collection[str], unused_seconds: float) -> list[ChildSession]:
    with as_login_role(connection):
        rows = fetch(connection, statement, {"names": list(names), "unused_seconds": unused_seconds})
    return [ChildSession(*row) for row in rows]


def unused_since_found(sessions: Iterable[ChildSession]) -> sql.Composable:
    """Return a condition on ``pg_stat_activity`` for those of the *sessions* that have begun no further statement."""
    pairs = (sql.SQL("({}, {})").format(each.pid, each.query_start) for each in sessions)
    return sql.SQL("(pid, query_start) IN (VALUES {})").format(sql.SQL(", ").join(pairs))
