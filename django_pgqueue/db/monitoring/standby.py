"""
Find out whether the commits of workers are waiting for a synchronous standby.

No timeout ends that wait, and the session doesn't notice if its client gives up and disconnects.
"""

from django_pgqueue.db.base import Connection, as_login_role, fetch

from .locks import TASK_SESSION

HANGING_SECONDS = 10.0  # A worker gives up on a statement soon after this.

# If an operator has since turned off synchronous_commit, earlier commits keep waiting but new ones succeed.
# A role that may not see the sessions can't tell whether commits wait.
NAMES_SQL = """
SELECT CASE WHEN current_setting('synchronous_commit') IN ('local', 'off') THEN ''
            WHEN NOT has_table_privilege(session_user, 'pg_stat_activity', 'SELECT') THEN ''
            WHEN NOT has_function_privilege(session_user, 'pg_stat_get_activity(int)', 'EXECUTE') THEN ''
            ELSE current_setting('synchronous_standby_names') END
"""

# A task may have chosen a stricter synchronous_commit for itself.
WAITED_SQL = f"""
SELECT date_part('epoch', clock_timestamp() - min(query_start))
  FROM pg_stat_activity
 WHERE wait_event = 'SyncRep'
   AND datname = current_database()
   AND starts_with(application_name, 'pgqueue ')
   AND NOT starts_with(application_name, '{TASK_SESSION}')
   AND query_start < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
"""


def required_names(connection: Connection) -> str:
    """Return ``synchronous_standby_names`` if the commits of *connection* wait for those standbys, or else ""."""
    return fetch(connection, NAMES_SQL, {})[0][0]


def seconds_waited(connection: Connection) -> float | None:
    """In a transaction, return how long a worker's commit has been waiting, or ``None`` if none is hanging."""
    with as_login_role(connection):
        return fetch(connection, WAITED_SQL, {"longer_than": HANGING_SECONDS})[0][0]
