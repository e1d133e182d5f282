"""Take, await and release the advisory locks by which an idle worker asks for `notifications`."""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple

from psycopg.sql import SQL

from .base import Connection, execute, fetch
from .client import keepalives, termination
from .client.connection import WatchedConnection
from .notifications import HANDOVER_CHANNEL, KEY, TABLE


class Identity(NamedTuple):
    """Identifies a session on the server, even after its pid has been reused."""

    pid: int
    backend_start: datetime
    application_name: str


class LockResult(NamedTuple):
    """
    The result of `try_locks`. *leads* is whether the session holds the leader lock; *ours* are the keys it acquired.

    The keys *in_flight* are held only by uncommitted enqueues, which end soon, so they are worth waiting for.
    """

    leads: bool
    ours: set[int]
    in_flight: list[int]


KEYS_SQL = f"""
SELECT DISTINCT {KEY} AS key
  FROM unnest(%(queue_names)s::text[]) AS queue_name
 ORDER BY key
"""


def resolve_keys(connection: Connection, queue_names: Sequence[str]) -> list[int]:
    """Return the advisory lock keys of *queue_names* in ascending order."""
    return [key for (key,) in fetch(connection, KEYS_SQL, {"queue_names": list(queue_names)})]


IDENTITY_SQL = """
SELECT pid, backend_start, application_name
  FROM pg_stat_activity
 WHERE pid = pg_backend_pid()
"""


def prepare(connection: Connection) -> Identity:
    """Enable the server's TCP keepalives for this session, and return its identity for `end_session`."""
    execute(connection, keepalives.WORKER_SQL)  # A session behind a pooler doesn't have them yet.
    [row] = _fetch_as_login_role(connection, IDENTITY_SQL, {})
    return Identity(*row)


def _fetch_as_login_role(connection: Connection, sql: str, parameters: dict[str, Any]) -> list[tuple]:
    """Run *sql* in a transaction of its own, and return its rows; see `base.as_login_role`."""
    execute(connection, "BEGIN; SET LOCAL ROLE NONE")
    rows = fetch(connection, sql, parameters)
    execute(connection, "COMMIT")
    return rows


def table_of(connection: Connection) -> int:
    """Return the OID of the job table, which is the first integer of every lock."""
    [(table,)] = fetch(connection, f"SELECT {TABLE}", {})
    return table


# The name tells whether a pooler has given the session to another client since.
IS_SAME_SESSION_SQL = "(pid, backend_start, application_name) = ({}, {}, {})"


def end_session(connection: WatchedConnection, session: Identity) -> None:
    """Terminate *session*, as returned by `prepare`, if it still exists and that is safe. This releases its locks."""
    condition = SQL(IS_SAME_SESSION_SQL).format(*session)
    termination.terminate(connection, condition, connection.response_timeout, wait_milliseconds=1_000)


_LOCK_SQL = f"SELECT pg_advisory_lock({TABLE}, {{key}})"
# During a long transaction, most waits time out or are cancelled. Catching those errors keeps them out of the server's
# log. A session-level lock outlives the block.
_QUIET_LOCK_SQL = f"""
DO $$ BEGIN
    PERFORM pg_advisory_lock({TABLE}, {{key}});
EXCEPTION WHEN lock_not_available OR query_canceled THEN
    NULL;
END $$"""
# The awaited enqueues didn't notify, and their jobs may be for a worker whose queues only share this lock.
_GRANTED_SQL = f"SELECT pg_notify('{HANDOVER_CHANNEL}', '') WHERE pg_try_advisory_lock({TABLE}, {{key}})"
MAY_CATCH_SQL = "SELECT has_language_privilege('plpgsql', 'USAGE')"


def wait_sql(connection: Connection) -> str:
    """Return the statements that wait for the lock ``{key}`` on *connection*. They return a row if it is granted."""
    [(may_catch,)] = fetch(connection, MAY_CATCH_SQL, {})
    return f"{_QUIET_LOCK_SQL if may_catch else _LOCK_SQL}; {_GRANTED_SQL}"


MAY_CANCEL_SQL = "SELECT has_function_privilege(session_user, 'pg_cancel_backend(int)', 'EXECUTE')"
CANCEL_SQL = """
SELECT pg_cancel_backend(pid)
  FROM pg_stat_activity
 WHERE pid = %(pid)s
   AND backend_start = %(backend_start)s
"""


def cancel_wait(connection: Connection, session: Identity) -> None:
    """Cancel the current statement of *session*, as returned by `prepare`, if the role may do that."""
    [(may_cancel,)] = fetch(connection, MAY_CANCEL_SQL, {})
    if may_cancel:
        _fetch_as_login_role(connection, CANCEL_SQL, {"pid": session.pid, "backend_start": session.backend_start})


# If the shared lock is available but the exclusive one is not, only uncommitted enqueues hold it.
TRY_SQL = f"""
WITH lead AS MATERIALIZED (
    SELECT %(leads)s::bool OR pg_try_advisory_lock({TABLE}, %(lead_key)s::int) AS is_ours
)
SELECT is_ours, key,
       CASE WHEN NOT is_ours THEN 'theirs'
            WHEN pg_try_advisory_lock({TABLE}, key) THEN 'ours'
            WHEN pg_try_advisory_xact_lock_shared({TABLE}, key) THEN 'in flight'
            ELSE 'theirs' END
  FROM lead, unnest(%(keys)s::int[]) AS key
"""


def try_locks(connection: Connection, leads: bool, lead_key: int, keys: Sequence[int]) -> LockResult:
    """
    Try the leader lock *lead_key*, unless the session already *leads*. As the leader, also try the locks *keys*.

    Do not pass a key that the session already holds: advisory locks stack, so it would have to be released twice.
    """
    rows = fetch(connection, TRY_SQL, {"leads": leads, "lead_key": lead_key, "keys": list(keys)})
    return LockResult(
        leads=any(is_ours for is_ours, _, _ in rows),
        ours={key for _, key, state in rows if state == "ours"},
        in_flight=[key for _, key, state in rows if state == "in flight"],
    )


# Unlock before notifying, so that the notified workers find the locks free.
RELEASE_SQL = """
SELECT pg_advisory_unlock_all(), CASE WHEN %(hand_over)s::bool THEN pg_notify(%(channel)s, '') END
"""


def release_locks(connection: Connection, *, hand_over: bool) -> None:
    """Release all advisory locks of the session. With *hand_over*, also notify the workers that wait for them."""
    fetch(connection, RELEASE_SQL, {"hand_over": hand_over, "channel": HANDOVER_CHANNEL})
