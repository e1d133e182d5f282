"""Cancel the statement that another thread is waiting for, even with an old libpq or an unreachable server."""

import logging
import os
import socket
from contextlib import closing, suppress
from typing import Any

import psycopg

logger = logging.getLogger("django_pgqueue")

CANCEL_SECONDS = 2.0  # If cancelling takes longer, the session is terminated instead.


def cancel_statement(wrapper: Any, raw: Any) -> None:
    """
    Cancel the statement that is running on *raw*, if any. Safe to call from any thread.

    *raw* is the current or a recent psycopg connection of *wrapper*.
    """
    with suppress(OSError, psycopg.Error):  # The connection was just closed, or the database is unavailable.
        if raw.pgconn.transaction_status == psycopg.pq.TransactionStatus.ACTIVE:
            _cancel(wrapper, raw)


def _cancel(wrapper: Any, raw: Any) -> None:
    try:
        # Before libpq 17, cancelling has no timeout and blocks all threads, because psycopg's C code holds the GIL.
        psycopg.capabilities.has_cancel_safe(check=True)
        raw.cancel_safe(timeout=CANCEL_SECONDS)
    except psycopg.Error as error:
        logger.debug("Could not cancel a statement; terminating its session: %s", error)
        _terminate_session(wrapper, raw)


def _terminate_session(wrapper: Any, raw: Any) -> None:
    """Shut down the socket to unblock the waiting thread, then ask the server to terminate the session."""
    descriptor, process_id = raw.fileno(), raw.info.backend_pid
    # Use a duplicate, because libpq closes its own descriptor when it reads the end of the stream.
    with socket.socket(fileno=os.dup(descriptor)) as copy:
        if raw.fileno() == descriptor:  # Otherwise the number may have been reused before dup().
            copy.shutdown(socket.SHUT_RDWR)
    parameters = {**wrapper.get_connection_params(), "connect_timeout": CANCEL_SECONDS}
    with closing(psycopg.connect(**parameters, autocommit=True)) as other:
        other.pgconn.send_query(b"SELECT pg_terminate_backend(%d)" % process_id)  # Don't wait for the result.
