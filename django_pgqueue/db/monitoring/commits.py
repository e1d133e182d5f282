"""
Find out whether the commits of workers are hanging, because they wait for a synchronous standby or for the disk.

No timeout ends that wait, and the session doesn't notice if its client gives up and disconnects.
"""

from contextlib import nullcontext
from typing import NamedTuple

from django_pgqueue.core.names import IS_WORKER_SESSION_SQL
from django_pgqueue.db.base import Connection, as_login_role, fetch

HANGING_SECONDS = 10.0  # A worker gives up on a statement soon after this.


class Hanging(NamedTuple):
    """A commit has waited *seconds* for the synchronous *standby_names*, or for the disk if those are ``None``."""

    seconds: float
    standby_names: str | None


ROLE_SQL = """
SELECT has_table_privilege(session_user, 'pg_stat_activity', 'SELECT')
           AND has_function_privilege(session_user, 'pg_stat_get_activity(int)', 'EXECUTE')
           AND has_table_privilege(session_user, 'pg_db_role_setting', 'SELECT'),
       current_user <> session_user
"""

OLDEST_SQL = f"""
SELECT date_part('epoch', clock_timestamp() - query_start),
       CASE WHEN wait_event = 'SyncRep' THEN current_setting('synchronous_standby_names') END
  FROM pg_stat_activity
 WHERE (wait_event = 'SyncRep'
        AND current_setting('synchronous_commit') NOT IN ('local', 'off')
        -- Such as WALSync and WALWrite, whose case changed in PostgreSQL 17.
        OR wait_event_type IN ('IO', 'LWLock') AND starts_with(lower(wait_event), 'wal'))
   AND datname = current_database()
   -- A task may have long statements, and a stricter synchronous_commit of its own.
   AND {IS_WORKER_SESSION_SQL}
   AND query_start < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
   -- If an operator lowers synchronous_commit, for the server, a role or a database, earlier commits keep waiting
   -- but new ones succeed. So only those count that began after the last such change.
   AND query_start > pg_conf_load_time()
   AND NOT EXISTS (SELECT FROM pg_db_role_setting WHERE age(xmin) BETWEEN 0 AND age(backend_xid))
 ORDER BY query_start
 LIMIT 1
"""


def oldest_hanging(connection: Connection) -> Hanging | None:
    """In a transaction, return the commit that has been hanging for longest, if the role may see it."""
    [(may_see, has_assumed_role)] = fetch(connection, ROLE_SQL, {})
    if not may_see:
        return None
    with as_login_role(connection) if has_assumed_role else nullcontext():
        rows = fetch(connection, OLDEST_SQL, {"longer_than": HANGING_SECONDS})
    return Hanging(*rows[0]) if rows else None
