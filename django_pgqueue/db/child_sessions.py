"""
Find and end the sessions that a worker's child has left open, so that their locks are released.

A session belongs to a child if it has the child's random token in its ``application_name``, and the same login role.
"""

from collections.abc import Collection
from typing import NamedTuple

from .base import Connection, as_login_role, fetch
from .monitoring.locks import TASK_SESSION, task_session

# Another schema may have the original of this table, and so the running jobs of the children that its rows name.
TABLES_SQL = """
SELECT oid::regclass::text
  FROM pg_class
 WHERE relname = 'django_pgqueue_job'
   AND relkind = 'r'
   AND has_schema_privilege(relnamespace, 'USAGE')
   AND has_table_privilege(oid, 'SELECT')
"""

OWNERS_SQL = """
SELECT DISTINCT claimed_by
  FROM {table}
 WHERE status = 'running'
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
    return {
        task_session(claimed_by)
        for (table,) in fetch(connection, TABLES_SQL, {})
        for (claimed_by,) in fetch(connection, OWNERS_SQL.format(table=table.replace("%", "%%")), {})
        if claimed_by
    }


def end(connection: Connection, names: Collection[str], unused_seconds: float, *, is_dead: bool) -> Ended:
    """
    In a transaction, end the sessions with these *names* whose client has sent nothing for *unused_seconds*.

    Unless the child *is_dead* for certain, only those are ended that are in this database and may hold a lock.
    """
    parameters = {"names": list(names), "unused_seconds": unused_seconds, "is_dead": is_dead}
    with as_login_role(connection):
        sessions = fetch(connection, SESSIONS_SQL, parameters)
        if pids := [pid for pid, may_end in sessions if may_end]:
            fetch(connection, TERMINATE_SQL, {"pids": pids})
    return Ended(len(pids), len(sessions) - len(pids))
