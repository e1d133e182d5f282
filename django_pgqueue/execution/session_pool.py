"""
Keep the database sessions of tasks, and give them to later jobs.

To open a session takes PostgreSQL and the worker longer than most tasks use it. So in a child, Django's wrappers take a
free session from here when they connect. To the task it looks like a new one: the server has reset it as ``DISCARD
ALL`` does, it has a new psycopg connection, and Django sets it up and sends ``connection_created``. The reset is sent
when a job has ended, and its answer is read when the next job connects.

A session is only given to wrappers that connect with the parameters with which it was opened. It is closed when no job
has taken it for a few seconds, so a child has no more sessions than its jobs need at the same time. How many they
may have is up to `connection_limit`.
"""

import os
import select
import time
import weakref
from contextlib import suppress
from functools import lru_cache
from math import inf
from types import ModuleType
from typing import Any

import psycopg
from django.db.backends.postgresql.base import DatabaseWrapper
from psycopg import sql
from psycopg.adapt import AdaptersMap
from psycopg.pq import ConnStatus, ExecStatus, PGconn, PipelineStatus, TransactionStatus, abc

from django_pgqueue.db import capacity
from django_pgqueue.db.connection import is_pooled

from .attempt import is_recording_effect
from .connection_limit import Address, ConnectionLimit, Permit, borrower

UNUSED_SECONDS = 3.0  # a session that no job has taken for so long is closed
# The greatest age of a session. The server's caches grow with it, and the host's name may point to another address by
# now.
LONGEST_SECONDS = 3_600.0
ANSWER_SECONDS = 2.0  # a session that takes longer to answer is closed

# PostgreSQL's documentation says that DISCARD ALL does all this, and must be sent alone. Together with it this sets the
# time zone, for which Django would otherwise send another statement. Prepared statements follow below. Cached plans
# stay, because they show nothing of other jobs.
RESET_SQL = """
CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ALL; UNLISTEN *; DISCARD TEMP; DISCARD SEQUENCES;
SELECT pg_advisory_unlock_all(), set_config('TimeZone', {time_zone}, false)
"""

# This is not sent behind a pooler, because other clients have prepared statements in the same session.
DEALLOCATE_SQL = b"DEALLOCATE ALL; "

# libpq has no SQLSTATE for a failed connection. The last message is PgBouncer's.
_SERVER_FULL = ("too many clients", "too many connections", "connection slots are reserved", "no more connections")

_PERMIT = "django_pgqueue_permit"  # of a psycopg connection: its `Permit`, if it needs one
_ATTRIBUTE = "django_pgqueue_session"  # of a psycopg connection: its `_Session`, if that may be kept
_NOT_CONNECTED = PGconn.connect_start(b"=")  # libpq refuses these parameters before it looks for a server
_NOT_CONNECTED.finish()

_free: list["_Session"] = []  # the one that was given back last is at the end
_expired_at = 0.0  # monotonic; sessions that were opened earlier are not reused
_reconnected_at = 0.0
_limit = ConnectionLimit(None, lambda address: 0)
_django_close = DatabaseWrapper._close  # type: ignore[attr-defined]


def keep(max_connections: int | None = None, *, reuse: bool = True) -> None:
    """Begin to limit the sessions of Django's wrappers in this process, and to *reuse* them."""
    global _limit
    if not isinstance(DatabaseWrapper.Database, _Driver):
        _limit = ConnectionLimit(max_connections, lambda address: len(_idle(address)))
        DatabaseWrapper.Database = _Driver(DatabaseWrapper.Database, reuse)  # type: ignore[assignment]
        DatabaseWrapper._close = _close_and_release  # type: ignore[attr-defined]


def keep_none() -> None:
    """Undo `keep`, and close the sessions that are free."""
    global _limit
    if isinstance(DatabaseWrapper.Database, _Driver):
        _limit = ConnectionLimit(None, lambda address: 0)
        DatabaseWrapper.Database = DatabaseWrapper.Database.module
        DatabaseWrapper._close = _django_close  # type: ignore[attr-defined]
    close_unused(0.0)


def limit() -> ConnectionLimit:
    return _limit


def expire_all() -> None:
    """Reuse none of the sessions that are open now."""
    global _expired_at
    _expired_at = time.monotonic()


def record_reconnect() -> None:
    """Let tasks follow the control loop, which may have moved to a new primary."""
    global _reconnected_at
    _reconnected_at = time.monotonic()
    expire_all()


def has_reconnected_since(moment: float) -> bool:
    return _reconnected_at > moment


def close_unused(seconds: float = UNUSED_SECONDS) -> None:
    """Close the sessions that no job has taken for *seconds*. From any thread."""
    now = time.monotonic()
    for session in _free.copy():
        if now - session.free_since >= seconds and _take(session):
            session.pgconn.finish()


def give_back(wrapper: Any) -> None:
    """Close *wrapper*, which is connected, and keep its session for another job if possible."""
    connection = wrapper.connection
    session: _Session | None = getattr(connection, _ATTRIBUTE, None)
    if session is None or not session.can_be_reset(connection, wrapper.settings_dict["CONN_MAX_AGE"]):
        wrapper.close()
        return
    # The permit is released last, so that the next task finds this session instead of opening another.
    if permit := vars(connection).pop(_PERMIT, None):
        permit.connection = None  # or it would count as abandoned from here on
    # The task may have kept a cursor somewhere. It uses the session of its connection, and must not find this one.
    connection.pgconn = _NOT_CONNECTED
    wrapper.close()
    wrapper.connection = None  # in an atomic block Django's close() does not do this
    fits = permit is None or _limit.room_for_idle(permit) >= 0
    if fits and hasattr(connection, _ATTRIBUTE) and session.reset(wrapper.timezone_name):
        _free.append(session)
    else:
        session.pgconn.finish()
    if permit is not None:
        _limit.release(permit)


def never_reuse(connection: Any) -> None:
    """
    Make sure that no other job gets the session of *connection*. From any thread.

    If the session was given back before this, ``connection.pgconn`` is another one by now, which is not connected.
    """
    with suppress(AttributeError):  # the session was not going to be kept
        delattr(connection, _ATTRIBUTE)


def ask(pgconn: abc.PGconn, statement: bytes) -> abc.PGresult | None:
    """Return the server's answer to *statement*, or ``None`` if that is an error or does not arrive."""
    try:
        pgconn.send_query(statement)
        pgconn.flush()
        return _last_answer(pgconn)
    except psycopg.Error:
        return None


class _Driver:
    """
    Stands in for the *module* ``psycopg`` in Django's wrappers.

    `connect` returns a connection to a free session if there is one. All other names are those of the module.
    """

    def __init__(self, module: ModuleType, reuse: bool) -> None:
        self.module = module
        self._reuse = reuse

    def __getattr__(self, name: str) -> Any:
        return getattr(self.module, name)

    def connect(self, *conninfo: str, **parameters: Any) -> Any:
        if conninfo or "context" not in parameters:  # a task calls this by itself
            return self.module.connect(*conninfo, **parameters)
        attempt = borrower.get()
        if attempt is None or attempt.has_ended:
            return _reused(parameters) or self._open(parameters)
        permit = _limit.new_permit(Address.of(parameters), attempt, is_brief=is_recording_effect.get())
        try:
            _limit.acquire(permit)
            while (connection := _reused(parameters) or self._open_within_limit(parameters, permit)) is None:
                _limit.release(permit)
                _limit.acquire(permit)
            setattr(connection, _PERMIT, permit)
            _limit.connected(permit, weakref.ref(connection))
        except BaseException:
            _limit.release(permit)
            raise
        return connection

    def _open_within_limit(self, parameters: dict[str, Any], permit: Permit) -> Any:
        """Return a connection to a new session, or ``None`` if the server has no room for it."""
        _close_surplus(permit)
        try:
            connection = self._open(parameters)
        except psycopg.OperationalError as error:
            if not any(text in str(error) for text in _SERVER_FULL):
                raise
            _limit.report_refusal(permit)
            return None
        may_stay = False
        try:
            may_stay = not _limit.needs_report(permit) or _limit.report(permit, _spare(connection))
        finally:
            if not may_stay:
                connection.close()
        return connection if may_stay else None

    def _open(self, parameters: dict[str, Any]) -> Any:
        began = time.monotonic()
        connection = self.module.connect(**parameters)
        if self._reuse and type(connection) is connection.__class__:  # a tool that traces may return a proxy
            setattr(connection, _ATTRIBUTE, _Session(connection, _without_password(parameters), began))
        return connection


def _reused(parameters: dict[str, Any]) -> psycopg.Connection[Any] | None:
    wanted = _without_password(parameters)
    for session in reversed(_free.copy()):
        if session.parameters == wanted and _take(session):
            if session.is_ready():
                return session.connection()
            session.pgconn.finish()
    return None


def _spare(connection: psycopg.Connection[Any]) -> float:
    """Return how many more connections tasks may open to the server of a new *connection*; ``inf`` if unknown."""
    before = connection.autocommit, connection.prepare_threshold
    connection.autocommit, connection.prepare_threshold = True, None
    try:
        spare = inf if is_pooled(connection) else min(each.spare for each in capacity.limits(connection))
    except (psycopg.ProgrammingError, psycopg.NotSupportedError):  # a privilege was revoked, or it is not PostgreSQL
        spare = inf
    connection.autocommit, connection.prepare_threshold = before
    return spare


def _idle(address: Address) -> list["_Session"]:
    return [session for session in _free.copy() if Address.of(session.parameters) == address]


def _close_surplus(permit: Permit) -> None:
    """Close the oldest idle sessions to the server of *permit* that exceed its limit."""
    room = max(_limit.room_for_idle(permit), 0)
    if len(_free) > room:
        for session in _idle(permit.server.address)[::-1][int(room) :]:
            if _take(session):
                session.pgconn.finish()


def _close_and_release(wrapper: Any) -> None:
    permit = getattr(wrapper.connection, _PERMIT, None)
    try:
        _django_close(wrapper)
    finally:
        if permit is not None:
            _limit.release(permit)


class _Session:
    """A session of the server that was opened with *parameters*, and what it takes to make a new connection to it."""

    __slots__ = (
        "_connection_class",
        "_cursor_factory",
        "_is_pooled",
        "_opened_at",
        "free_since",
        "parameters",
        "pgconn",
    )

    def __init__(self, connection: psycopg.Connection[Any], parameters: dict[str, Any], opened_at: float) -> None:
        self.pgconn = connection.pgconn
        self.parameters = parameters
        self.free_since = 0.0
        self._opened_at = opened_at
        self._is_pooled: bool | None = None  # found out when it is given back for the first time
        self._connection_class = type(connection)
        self._cursor_factory = connection.cursor_factory  # a tool that traces statements may have set it

    def connection(self) -> psycopg.Connection[Any]:
        """Return a new psycopg connection to this session, like the one that `psycopg.connect` returned."""
        connection = self._connection_class(self.pgconn)
        connection.cursor_factory = self._cursor_factory
        connection.prepare_threshold = self.parameters["prepare_threshold"]
        connection._adapters = AdaptersMap(self.parameters["context"].adapters)
        setattr(connection, _ATTRIBUTE, self)
        return connection

    def can_be_reset(self, connection: psycopg.Connection[Any], max_age: float | None) -> bool:
        """
        Whether the session of *connection* may be kept.

        *max_age* is CONN_MAX_AGE. Here a zero, Django's default, sets no limit, like ``None``.
        """
        pgconn = self.pgconn
        if (
            time.monotonic() - self._opened_at > min(max_age or LONGEST_SECONDS, LONGEST_SECONDS)
            or self._opened_at < _expired_at
            or pgconn.status != ConnStatus.OK
            or pgconn.pipeline_status != PipelineStatus.OFF
            or pgconn.transaction_status == TransactionStatus.ACTIVE  # such as in the middle of a COPY
        ):
            return False
        if self._is_pooled is None:
            answer = ask(pgconn, b"SELECT pg_backend_pid()")
            if answer is None:
                return False
            self._is_pooled = answer.get_value(0, 0) != str(pgconn.backend_pid).encode()
        # Behind a pooler, statements that psycopg has prepared stay, and its next connection would use the same names.
        return not self._is_pooled or connection.prepare_threshold is None

    def reset(self, time_zone: str | None) -> bool:
        """Tell the server to reset the session. Return whether that was sent. `is_ready` reads the answer."""
        statement = _reset_statement(time_zone)
        if not self._is_pooled:
            statement = DEALLOCATE_SQL + statement
        if self.pgconn.transaction_status != TransactionStatus.IDLE:
            statement = b"ROLLBACK; " + statement
        self.free_since = time.monotonic()
        try:
            self.pgconn.send_query(statement)
            return self.pgconn.flush() == 0
        except psycopg.Error:
            return False

    def is_ready(self) -> bool:
        """Whether the session was reset, and is still alive."""
        try:
            # If there is something to read after the answer, it is the server's message that it ends the session.
            if self._opened_at < _expired_at or _last_answer(self.pgconn) is None or _can_read(self.pgconn, 0.0):
                return False
            while self.pgconn.notifies():  # libpq keeps those that arrived before UNLISTEN
                pass
            return True
        except psycopg.Error:
            return False


def _take(session: _Session) -> bool:
    """Remove *session* from the free ones. Return ``False`` if another thread was quicker."""
    try:
        _free.remove(session)
    except ValueError:
        return False
    return True


def _without_password(parameters: dict[str, Any]) -> dict[str, Any]:
    """Return *parameters* without the password, which may be a token that changes each time."""
    return {name: value for name, value in parameters.items() if name != "password"}


@lru_cache
def _reset_statement(time_zone: str | None) -> bytes:
    return sql.SQL(RESET_SQL).format(time_zone=sql.Literal(time_zone)).as_bytes(None)


def _last_answer(pgconn: abc.PGconn) -> abc.PGresult | None:
    """Read the answers to all that was sent. Return the last, or ``None`` if one is an error or does not arrive."""
    last = None
    while True:
        while pgconn.is_busy():
            if not _can_read(pgconn, ANSWER_SECONDS):
                return None
            pgconn.consume_input()
        answer = pgconn.get_result()
        if answer is None:
            return last
        if answer.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
            return None
        last = answer


def _can_read(pgconn: abc.PGconn, seconds: float) -> bool:
    poll = select.poll()
    poll.register(pgconn.socket, select.POLLIN)
    return bool(poll.poll(seconds * 1_000))


def _reset_after_fork() -> None:
    """A forked process opens its own sessions. It must not use the limit, whose lock another thread may hold."""
    global _limit
    _limit = ConnectionLimit(None, lambda address: 0)
    borrower.set(None)
    _free.clear()


# The forked process has a copy of each open session, and may use or end it at any time.
os.register_at_fork(after_in_parent=expire_all, after_in_child=_reset_after_fork)
