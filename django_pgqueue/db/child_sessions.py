"""
Find and end the sessions that a worker's child has left open, so that their locks are released.

A session belongs to a child if it has the child's random token in its ``application_name``, and the same login role.
"""

from collections.abc import Collection
from typing import NamedTuple

from .base import Connection, as_login_role, fetch
from .monitoring.locks import TASK_SESSION, task_session

OWNERS_SQL = """
SELECT DISTINCT claimed_by
  FROM django_pgqueue_job
 WHERE status = 'running'
"""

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

# A COMMIT, and any statement of a control loop, ends by itself. Its outcome would otherwise be lost.
SESSIONS_SQL = f"""
SELECT pid,
       query_start < clock_timestamp() - make_interval(secs => %(unused_seconds)s::float8)
           AND (state <> 'active' OR (starts_with(application_name, '{TASK_SESSION}') AND query <> 'COMMIT'))
  FROM pg_stat_activity
 WHERE application_name = ANY(%(names)s::text[])
   AND usename = session_user
   AND query_start IS NOT NULL
   AND (%(is_dead)s::bool
        OR datname = current_database()
           AND (state <> 'idle' OR pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory')))
"""

TERMINATE_SQL = "SELECT pg_terminate_backend(pid) FROM unnest(%(pids)s::int[]) AS pid"


class Ended(NamedTuple):
    """How many sessions were *ended*, and how many were *spared* for now."""

    ended: int = 0
    spared: int = 0


def names_with_running_jobs(connection: Connection) -> set[str]:
    """Return the names of the task sessions of all children that have a running job."""
    return _names(connection, OWNERS_SQL)


def _names(connection: Connection, owners_sql: str) -> set[str]:
    return {task_session(claimed_by) for (claimed_by,) in fetch(connection, owners_sql, {}) if claimed_by}


def end(connection: Connection, names: Collection[str], unused_seconds: float, *, is_dead: bool) -> Ended:
    """
    In a transaction, end the sessions with these *names* whose client has sent nothing for *unused_seconds*.

    Unless the child *is_dead* for certain, only those are ended that are in this database and may hold a lock, and
    none if it has a lease in any schema.
    """
    left = set(names)
    with as_login_role(connection):
        for (table,) in [] if is_dead else fetch(connection, TABLES_SQL, {}):
            left -= _names(connection, LIVE_OWNERS_SQL.format(table=table.replace("%", "%%")))
        parameters = {"names": list(left), "unused_seconds": unused_seconds, "is_dead": is_dead}
        sessions = fetch(connection, SESSIONS_SQL, parameters)
        if pids := [pid for pid, may_end in sessions if may_end]:
            fetch(connection, TERMINATE_SQL, {"pids": pids})
    return Ended(len(pids), len(sessions) - len(pids))
