"""Cancel the statement that another thread is waiting for, even with an old libpq or an unreachable server."""

import ctypes
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from importlib import import_module
from typing import Any

import psycopg
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg import sql

logger = logging.getLogger("django_pgqueue")

CANCEL_SECONDS = 2.0  # If cancelling takes longer, the session is terminated instead.

# The process id may be another client's: a pooler invents the one that it reports, and a failover changes the server.
TERMINATE_SQL = """
SELECT pg_terminate_backend(pid)
  FROM pg_stat_activity
 WHERE pid = {process_id}
   AND application_name = {application_name}
   AND pg_backend_pid() = {own_process_id}
"""

_delays: dict[int, threading.Lock] = {}  # By thread. Each is held until `delaying_cancellation_error` ends.


def cancel_statement(wrapper: BaseDatabaseWrapper, raw: psycopg.Connection) -> bool:
    """
    Cancel the statement that is running on *raw*, and return whether there was one. Safe to call from any thread.

    *raw* is the current or a recent psycopg connection of *wrapper*.
    """
    with suppress(OSError, psycopg.Error):  # The connection was just closed, or the database is unavailable.
        if raw.pgconn.transaction_status == psycopg.pq.TransactionStatus.ACTIVE:
            _cancel(wrapper, raw)
            return True
    return False


@contextmanager
def delaying_cancellation_error(*threads: int) -> Iterator[None]:
    """
    Make *threads* wait for the end of the block before they raise the error of a cancelled statement.

    PostgreSQL may signal a session twice for one cancel request, so the next statement isn't safe until that has ended.
    """
    _wrap_cancellation_error()
    with ExitStack() as stack:
        for thread in threads:
            stack.enter_context(delay := threading.Lock())
            _delays[thread] = delay
            stack.callback(_delays.pop, thread, None)
        yield


@cache
def _wrap_cancellation_error() -> None:
    """The statement is already running, so the error's constructor is the only place left for a hook."""
    original = psycopg.errors.QueryCanceled.__init__

    def wait_and_create(*args: Any, **kwargs: Any) -> None:
        if (delay := _delays.pop(threading.get_ident(), None)) is not None:
            delay.acquire()  # Not an event, whose own lock an interruption could leave held.
        original(*args, **kwargs)

    psycopg.errors.QueryCanceled.__init__ = wait_and_create  # type: ignore[method-assign]


def _cancel(wrapper: BaseDatabaseWrapper, raw: psycopg.Connection) -> None:
    try:
        if psycopg.capabilities.has_cancel_safe():
            raw.cancel_safe(timeout=CANCEL_SECONDS)
        else:
            _cancel_in_thread(raw)
    except psycopg.Error as error:
        logger.debug("Could not cancel a statement; terminating its session: %s", error)
        _terminate_session(wrapper, raw)


def _cancel_in_thread(raw: psycopg.Connection) -> None:
    """Before libpq 17, a cancel request has no timeout, so a thread sends it and is abandoned if it takes too long."""
    send = _cancel_request(raw.pgconn)
    was_sent = threading.Event()

    def work() -> None:
        with suppress(psycopg.Error):
            send()
            was_sent.set()

    thread = threading.Thread(target=work, name="pgqueue-cancel", daemon=True)
    with suppress(RuntimeError):  # Too many threads.
        thread.start()
        thread.join(CANCEL_SECONDS)
    if not was_sent.is_set():
        raise psycopg.OperationalError("the cancel request failed or timed out")


def _cancel_request(pgconn: Any) -> Callable[[], None]:
    """Return a function that calls PQcancel() without the GIL. psycopg's C code holds it, which blocks all threads."""
    if psycopg.pq.__impl__ == "python":
        return pgconn.get_cancel().cancel
    get_cancel, cancel, free_cancel = _libpq_functions()
    request = get_cancel(pgconn.pgconn_ptr)  # A copy, which outlives the connection. NULL if that is closed.

    def send() -> None:
        message = ctypes.create_string_buffer(256)
        was_sent = cancel(request, message, len(message))
        free_cancel(request)
        if not was_sent:
            raise psycopg.OperationalError(message.value.decode(errors="replace"))

    return send


@cache
def _libpq_functions() -> tuple[Any, Any, Any]:
    # Symbols are also looked up in a library's dependencies, so these come from the libpq that psycopg has loaded.
    library = ctypes.CDLL(import_module(f"psycopg_{psycopg.pq.__impl__}.pq").__file__)
    pointer = ctypes.c_void_p
    return (
        ctypes.PYFUNCTYPE(pointer, pointer)(("PQgetCancel", library)),  # Keeps the GIL, so no thread closes the PGconn.
        ctypes.CFUNCTYPE(ctypes.c_int, pointer, ctypes.c_char_p, ctypes.c_int)(("PQcancel", library)),
        ctypes.CFUNCTYPE(None, pointer)(("PQfreeCancel", library)),
    )


def _terminate_session(wrapper: BaseDatabaseWrapper, raw: psycopg.Connection) -> None:
    """Shut down the socket to unblock the waiting thread, then ask the server to terminate the session."""
    descriptor, process_id = raw.fileno(), raw.info.backend_pid
    application_name = raw.info.parameter_status("application_name")
    # Use a duplicate, because libpq closes its own descriptor when it reads the end of the stream.
    with socket.socket(fileno=os.dup(descriptor)) as copy:
        if raw.fileno() == descriptor:  # Otherwise the number may have been reused before dup().
            copy.shutdown(socket.SHUT_RDWR)
    parameters = {**wrapper.get_connection_params(), "connect_timeout": CANCEL_SECONDS, "application_name": None}
    with closing(psycopg.connect(**parameters)) as other:
        statement = sql.SQL(TERMINATE_SQL).format(
            process_id=process_id, application_name=application_name, own_process_id=other.info.backend_pid
        )
        other.pgconn.send_query(statement.as_bytes(other))  # Don't wait for the result.
