"""What the statements share: how they are run, the settings of a worker's session, and kinds of database errors."""

import codecs
import os
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import django.db
import psycopg
from psycopg.pq import TransactionStatus

IN_TEST = "django_pgqueue_in_test"  # an attribute of a connection that pretends

CHANNEL = "django_pgqueue"  # the payload is the name of a queue that has jobs
CANCEL_CHANNEL = "django_pgqueue_cancel"  # no payload: some running job was cancelled

# The beginning of a worker's transaction, if a pooler may give the session to someone else afterwards: hence LOCAL.
# Always Read Committed, because at stricter levels a row that was changed since the snapshot is an error (40001)
# instead of a row to pass over. Every statement is made for one index. With the stale statistics that a queue has, the
# planner would sometimes choose a scan of the whole table, so it is not given that choice.
BEGIN_SQL = "BEGIN ISOLATION LEVEL READ COMMITTED"
BEGIN_WITH_SETTINGS_SQL = f"""
{BEGIN_SQL};
SET LOCAL lock_timeout = '500ms';
SET LOCAL statement_timeout = '10s';
SET LOCAL idle_in_transaction_session_timeout = '10s';
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off
"""

# The same settings for a session that is ours alone. They are made once, and a single statement needs no transaction.
SESSION_SQL = """
SET default_transaction_isolation = 'read committed';
SET lock_timeout = '500ms';
SET statement_timeout = '10s';
SET idle_in_transaction_session_timeout = '10s';
SET idle_session_timeout = 0;
SET enable_seqscan = off;
SET enable_bitmapscan = off;
SET jit = off
"""

STATEMENT_TIMEOUT_SECONDS = 10.0  # the statement_timeout above; twice this and a pause are less than the default lease

# Only the settings for the planner, for a transaction of Django.
PLANNER_SETTINGS_SQL = """
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off
"""

_LOCK_CONFLICTS = frozenset({"55P03", "40P01", "57014"})  # lock not available, deadlock, statement cancelled
_RIGHT_MISSING = "42501"
_READ_ONLY = "25006"
_SCHEMA_MISSING = frozenset({"42P01", "42703", "3F000"})  # no such table, column or schema

# A SQLSTATE begins with its class. These classes are not about the values that were written, but about the connection,
# the transaction, rights, resources and the like. All others are taken for a refused value, because a trigger may raise
# any class.
_NOT_OF_VALUES = frozenset(
    {"08", "0A", "25", "26", "28", "2D", "3D", "3F", "40", "42", "53", "55", "57", "58", "F0", "XX"}
)
# Those of them that are about the SQL that was run.
_OF_CODE = frozenset({"0A", "2D", "3F", "42"})

ERRORS = (django.db.Error, psycopg.Error)


class Connection(Protocol):
    """Django's database wrapper or a connection of psycopg 3."""

    def cursor(self) -> Any: ...


def require_postgresql(connection: Any) -> None:
    """Raise ``NotSupportedError`` if *connection* is Django's wrapper of another kind of database."""
    if getattr(connection, "vendor", "postgresql") != "postgresql":
        raise django.db.NotSupportedError(
            f"This feature of django_pgqueue needs PostgreSQL, but the database {connection.alias!r} is "
            f"{connection.display_name}."
        )


def fetch(connection: Connection, sql: str, parameters: Mapping[str, Any]) -> list[tuple]:
    """Run *sql* and return its rows."""
    require_postgresql(connection)
    # It need not be closed: it holds nothing on the server. A worker's connection has some ready.
    cursor = connection.cursor_for(sql) if hasattr(connection, "cursor_for") else connection.cursor()
    cursor.execute(sql, parameters)
    return cursor.fetchall()


def change(connection: Connection, sql: str, parameters: Mapping[str, Any]) -> int:
    """Run *sql*, which returns no rows, and return how many it has changed."""
    require_postgresql(connection)
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.rowcount


def execute(connection: Connection, sql: str) -> None:
    """Run *sql*, one statement or several, without parameters."""
    require_postgresql(connection)
    with connection.cursor() as cursor:
        cursor.execute(sql)


def is_in_transaction(connection: Connection) -> bool:
    """Whether the statement that has just run on *connection* stands in a transaction that is still open."""
    session: Any = getattr(connection, "connection", connection)  # Django's wrapper has one of psycopg's
    return session.pgconn.transaction_status != TransactionStatus.IDLE


def text_for(connection: Connection) -> Callable[[str], str]:
    """
    Return a function that replaces the characters in a text which the database of *connection* cannot store.

    That changes nothing in a database with UTF-8.
    """
    session: Any = getattr(connection, "connection", connection)
    encoding = session.info.parameter_status("server_encoding") or "UTF8"
    if encoding in ("UTF8", "SQL_ASCII"):
        return str
    try:
        codec = codecs.lookup(encoding.replace("WIN", "cp").replace("KOI8", "koi8_")).name
    except LookupError:  # Python does not know it
        codec = "ascii"
    return lambda text: text.encode(codec, "replace").decode(codec)


def count_hosts(parameters: Mapping[str, Any]) -> int:
    """Return how many servers the connection *parameters* name."""
    return str(parameters.get("hostaddr") or parameters.get("host") or os.environ.get("PGHOST", "")).count(",") + 1


def may_reach_standby(parameters: Mapping[str, Any]) -> bool:
    """Whether the connection *parameters* name several servers and accept one that is read-only."""
    target = parameters.get("target_session_attrs") or os.environ.get("PGTARGETSESSIONATTRS")
    return count_hosts(parameters) > 1 and target not in ("read-write", "primary")


def is_read_only(error: BaseException) -> bool:
    """Whether a write failed because the transaction or the server is read-only."""
    return sqlstate_of(error) == _READ_ONLY


def is_lock_conflict(error: BaseException) -> bool:
    """Whether the statement was ended because of someone else's lock, or because it took too long."""
    return sqlstate_of(error) in _LOCK_CONFLICTS


def is_schema_missing(error: BaseException) -> bool:
    """Whether a table or column is missing, because ``migrate`` has not run."""
    return sqlstate_of(error) in _SCHEMA_MISSING


def is_privilege_missing(error: BaseException) -> bool:
    """Whether the role lacks the right to do this."""
    return sqlstate_of(error) == _RIGHT_MISSING


def is_refusal(error: BaseException) -> bool:
    """Whether the database refused a value, so that the same write would be refused again."""
    sqlstate = sqlstate_of(error)
    if sqlstate is not None:
        return sqlstate[:2] not in _NOT_OF_VALUES
    # The driver itself refuses some values.
    return isinstance(error, psycopg.DataError | django.db.DataError | UnicodeEncodeError)


def is_row_error(error: BaseException) -> bool:
    """
    Whether other rows can perhaps be written: a value was refused, or a function failed that runs for each row.

    Such a function belongs to a trigger or a constraint of the project. The statements of this package call none that
    can fail.
    """
    driver_error = _driver_error(error)
    if driver_error is None or driver_error.sqlstate is None:
        return is_refusal(error)
    is_in_function = driver_error.diag.context is not None
    return is_refusal(error) or (is_in_function and driver_error.sqlstate[:2] in _OF_CODE)


def sqlstate_of(error: BaseException) -> str | None:
    """Return the SQLSTATE of *error*, ``None`` if it does not come from the database."""
    driver_error = _driver_error(error)
    return None if driver_error is None else driver_error.sqlstate


def _driver_error(error: BaseException) -> psycopg.Error | None:
    driver_error = error if isinstance(error, psycopg.Error) else error.__cause__
    return driver_error if isinstance(driver_error, psycopg.Error) else None
