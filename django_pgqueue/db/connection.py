"""
A worker's own connections to the jobs' database.

They are psycopg's, opened with the parameters that DATABASES gives to Django. With Django's own connections a pool
could hand the session on, and with DEBUG the list of queries would grow for ever.

No statement is waited for without a limit. The server ends one that takes too long. If its answer does not arrive,
since the network has lost it, the `Watchdog` breaks the connection off, and the thread that waits meets an ordinary
outage.
"""

import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from psycopg import sql

from .base import (
    BEGIN_SQL,
    BEGIN_WITH_SETTINGS_SQL,
    SESSION_SQL,
    STATEMENT_TIMEOUT_SECONDS,
    count_hosts,
    execute,
    fetch,
    is_schema_missing,
    may_reach_standby,
)
from .claim import CLAIM_EXPRESS_FIRST_SQL, CLAIM_FROM_ONE_SQL, CLAIM_SQL
from .finalize import SUCCEED_ONE_SQL
from .limits.admission import ADMIT_SQL, TAKE_SQL
from .limits.state import STATE_SQL
from .reconnect import LONGEST_JITTER, LONGEST_PAUSE_SECONDS, migrate_command
from .scan import SCAN_QUEUES_SQL, SCAN_SQL

MAX_CONNECT_SECONDS = 20  # for all hosts together, because the leases of running jobs go on meanwhile
SHORTEST_CONNECT_SECONDS = 2  # for one host; libpq itself raises anything less to this
ADDRESSES_OF_A_HOST = 2  # a name may stand for IPv4 and IPv6, and libpq gives each address the whole time of its host
RESPONSE_TIMEOUT_FACTOR = 1.5  # an answer may take so much longer than the server's limit for the statement
SHORTEST_IDLE_LIMIT_SECONDS = 1.0
# PostgreSQL needs longer to plan these statements than to find one job with them. All others are planned each time with
# their values: it then makes a hash table of an array of fences, which it would otherwise search for each row.
PREPARED = frozenset(
    {CLAIM_SQL, CLAIM_FROM_ONE_SQL, CLAIM_EXPRESS_FIRST_SQL, SCAN_SQL, SCAN_QUEUES_SQL, SUCCEED_ONE_SQL}
    | {TAKE_SQL, STATE_SQL, ADMIT_SQL}
)

# The second limit is for a transaction whose client is gone: its rows must not stay locked.
LIMIT_SQL = """
SELECT set_config('statement_timeout', %(milliseconds)s, %(for_the_round)s),
       set_config('idle_in_transaction_session_timeout', %(idle_milliseconds)s, %(for_the_round)s)
"""

# With these a lost network is noticed well before a lease ends.
_DEFAULTS: dict[str, Any] = {
    "connect_timeout": 10,
    "keepalives": 1,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
}


class WatchedConnection(psycopg.Connection):
    """
    A connection that another thread can break off, once an answer takes longer than *answer_within* seconds.

    *is_direct*: no pooler is in between, so this session of the server belongs to this connection, and keeps settings.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.cursor_factory = _WatchedCursor
        self.alias = DEFAULT_DB_ALIAS
        self.response_timeout = STATEMENT_TIMEOUT_SECONDS * RESPONSE_TIMEOUT_FACTOR
        self.is_direct = False
        self._asked_at: float | None = None
        self._overdue: float | None = None
        self._was_broken_off = False
        self._asking = threading.Lock()
        self._cursors: dict[str, psycopg.Cursor] = {}

    def cursor_for(self, statement: str) -> psycopg.Cursor:
        """Return a cursor. Each of PREPARED keeps its own, in which psycopg remembers how to convert its values."""
        if statement not in PREPARED:
            return self.cursor()
        if statement not in self._cursors:
            self._cursors[statement] = self.cursor()
        return self._cursors[statement]

    @property
    def is_waiting(self) -> bool:
        return self._asked_at is not None

    def check_writable(self) -> None:
        """
        Raise if the server was read-only at its last answer. An idle worker writes nothing, and would not notice.

        The server reports both settings when they change. A pooler may repeat the values of an earlier server.
        """
        status = self.pgconn.parameter_status
        if self.is_direct and b"on" in (status(b"in_hot_standby"), status(b"default_transaction_read_only")):
            raise psycopg.errors.ReadOnlySqlTransaction("the server is read-only")

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Allow `abort_if_overdue` while the block runs."""
        self._asked_at = time.monotonic()
        try:
            yield
        except psycopg.OperationalError as error:
            if self._was_broken_off:
                hint = "" if self.is_direct else "; if a connection pooler is in use, its pool may be exhausted"
                raise psycopg.OperationalError(f"no response within {self.response_timeout:g} s{hint}") from error
            raise
        except psycopg.ProgrammingError as error:
            if is_schema_missing(error):  # `describe` does not know which database this was
                error.add_note(migrate_command(self.alias))
            raise
        finally:
            with self._asking:
                self._asked_at = None

    def abort_if_overdue(self, now: float) -> None:
        """
        Make a statement fail whose answer is overdue at the monotonic moment *now*. Called by another thread.

        It fails at the second call that finds it overdue. If this whole process was stopped meanwhile, the answer may
        be there, and the thread that waits for it gets a chance to take it.
        """
        with self._asking:  # libpq may close the socket, and the system reuse its number, as soon as nobody waits
            asked_at = self._asked_at
            if asked_at is None or now - asked_at < self.response_timeout:
                return
            if self._overdue != asked_at:
                self._overdue = asked_at
                return
            self._was_broken_off = True
            # On a copy of the descriptor, because libpq closes its own once it has read the end of the stream.
            with suppress(OSError, psycopg.Error), socket.socket(fileno=os.dup(self.fileno())) as same:
                same.shutdown(socket.SHUT_RDWR)


class _WatchedCursor(psycopg.Cursor):
    def execute(self, query: Any, params: Any = None, **options: Any) -> "_WatchedCursor":
        connection = self.connection
        assert isinstance(connection, WatchedConnection)
        options["prepare"] = connection.is_direct and query in PREPARED
        # Reading numbers as text takes longer than all else about a row. Without parameters there may be several
        # statements, for which PostgreSQL has no binary answers.
        options["binary"] = params is not None
        with connection.waiting():
            super().execute(query, params, **options)
        return self


class Session:
    """
    One connection at a time, opened when it is needed. For one thread, except `abort_if_overdue` and `is_waiting`.

    *limit_seconds* is how long connecting and each statement may take, if that is less than ROUND_LIMIT_SECONDS.
    If it *writes*, a read-only server counts as unavailable. *on_connect* is called after each connection
    is opened, with whether it is the session's first.
    """

    def __init__(
        self,
        alias: str,
        application_name: str,
        limit_seconds: float = STATEMENT_TIMEOUT_SECONDS,
        *,
        writes: bool = True,
        on_connect: Callable[[bool], object] = lambda is_first: None,
    ) -> None:
        self._writes = writes
        self._on_connect = on_connect
        self._has_connected = False
        self.limit_seconds = min(limit_seconds, STATEMENT_TIMEOUT_SECONDS)
        self._alias = alias
        self._application_name = application_name
        self._connection: WatchedConnection | None = None
        self._is_connecting = False

    @property
    def connection(self) -> WatchedConnection:
        """The open connection, in autocommit. Raises one of `outages.UNAVAILABLE_ERRORS` if the database is unavailable."""
        if self._connection is None or self._connection.closed:
            self._is_connecting = True
            try:
                self._connection = self._connect()
            finally:
                self._is_connecting = False
            self._on_connect(not self._has_connected)
            self._has_connected = True
        if self._writes:
            self._connection.check_writable()
        return self._connection

    @property
    def is_waiting(self) -> bool:
        """Whether its thread waits for the database now. That has a limit, so the thread does not hang."""
        connection = self._connection
        return self._is_connecting or (connection is not None and connection.is_waiting)

    def abort_if_overdue(self, now: float) -> None:
        """Make a statement fail whose answer is overdue at the monotonic moment *now*."""
        connection = self._connection
        if connection is not None:
            connection.abort_if_overdue(now)

    @contextmanager
    def transaction(self, limit_seconds: float | None = None) -> Iterator[WatchedConnection]:
        """
        Run the block in one short transaction with a worker's settings. Any error rolls it back, and is raised.

        *limit_seconds* is how long each statement may take, if that is less than the session allows.
        """
        connection = self.connection
        limit = self.limit_seconds if limit_seconds is None else min(limit_seconds, self.limit_seconds)
        connection.response_timeout = limit * RESPONSE_TIMEOUT_FACTOR
        try:
            execute(connection, BEGIN_SQL if connection.is_direct else BEGIN_WITH_SETTINGS_SQL)
            if limit != (self.limit_seconds if connection.is_direct else STATEMENT_TIMEOUT_SECONDS):
                fetch(connection, LIMIT_SQL, _limits(limit, for_the_round=True))
            yield connection
            execute(connection, "COMMIT")
        except BaseException:
            with suppress(psycopg.Error):
                execute(connection, "ROLLBACK")
            raise

    def single(self) -> AbstractContextManager[WatchedConnection]:
        """Return a connection for one statement. It is in a transaction only if a pooler makes that necessary."""
        connection = self.connection
        if connection.is_direct:
            connection.response_timeout = self.limit_seconds * RESPONSE_TIMEOUT_FACTOR
            return nullcontext(connection)
        return self.transaction()

    def close(self) -> None:
        """Close the connection if there is one. The next use opens another."""
        if self._connection is not None:
            with suppress(psycopg.Error):
                self._connection.close()
            self._connection = None

    def max_reconnect_seconds(self, longest_pause: float) -> float:
        """
        Return how long a session like this one may take to get an answer once the database can be reached again.

        The last try that fails may have begun just before that, and wait for each address in vain. Then follow a pause,
        of up to *longest_pause*, and the statement.
        """
        parameters = self._parameters()
        connecting = parameters["connect_timeout"] * count_hosts(parameters) * ADDRESSES_OF_A_HOST
        return connecting + min(LONGEST_PAUSE_SECONDS * LONGEST_JITTER, longest_pause) + self.limit_seconds

    def _parameters(self) -> dict[str, Any]:
        parameters = connections[self._alias].get_connection_params()
        # Django's own, which this class replaces: each statement says whether to prepare it.
        for name in ("context", "cursor_factory", "prepare_threshold"):
            parameters.pop(name, None)
        parameters = {**_DEFAULTS, **parameters, "application_name": self._application_name}
        parameters["connect_timeout"] = _connect_seconds(parameters, self.limit_seconds)
        if self._writes and may_reach_standby(parameters):
            parameters["target_session_attrs"] = "read-write"
        return parameters

    def _connect(self) -> WatchedConnection:
        connection = WatchedConnection.connect(**self._parameters(), autocommit=True)
        # OpenTelemetry's instrumentor has replaced the factory, and would start a trace for every poll.
        connection.cursor_factory = _WatchedCursor
        connection.alias = self._alias
        self._connection = connection  # so that the watchdog can break it off from here on
        try:
            if role := connections[self._alias].settings_dict["OPTIONS"].get("assume_role"):
                connection.execute(sql.SQL("SET ROLE {}").format(sql.Identifier(role)))
            if not is_pooled(connection):
                execute(connection, SESSION_SQL)
                fetch(connection, LIMIT_SQL, _limits(self.limit_seconds, for_the_round=False))
                connection.is_direct = True
        except psycopg.Error:
            connection.close()
            raise
        return connection


def is_pooled(connection: psycopg.Connection) -> bool:
    """Whether a pooler is in between: another process answers than the one named when the connection was made."""
    return connection.info.backend_pid != fetch(connection, "SELECT pg_backend_pid()", {})[0][0]


def _limits(seconds: float, *, for_the_round: bool) -> dict[str, Any]:
    idle_seconds = max(seconds, SHORTEST_IDLE_LIMIT_SECONDS)
    return {
        "milliseconds": f"{seconds * 1000:.0f}",
        "idle_milliseconds": f"{idle_seconds * 1000:.0f}",
        "for_the_round": for_the_round,
    }


def _connect_seconds(parameters: dict[str, Any], limit_seconds: float) -> int:
    """Return the time for one host: as DATABASES says, but all hosts together within LONGEST_CONNECT_SECONDS."""
    share = min(MAX_CONNECT_SECONDS / (count_hosts(parameters) * ADDRESSES_OF_A_HOST), limit_seconds)
    wanted = int(parameters["connect_timeout"])  # zero means no limit
    return int(max(min(wanted or share, share), SHORTEST_CONNECT_SECONDS))
