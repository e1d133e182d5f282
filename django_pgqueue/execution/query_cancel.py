"""Cancel the statement that another thread waits for, even with an old libpq, and even if the network is away."""

import logging
import os
import socket
from contextlib import closing, suppress
from typing import Any

import psycopg

logger = logging.getLogger("django_pgqueue")

CANCEL_SECONDS = 2.0  # if a statement cannot be cancelled within this time, its session is ended


def cancel_statement(wrapper: Any, raw: Any) -> None:
    """
    Cancel the statement that runs on *raw*, if one does. From any thread.

    *raw* is the psycopg connection of *wrapper*, or was until a moment ago.
    """
    with suppress(OSError, psycopg.Error):  # the connection was closed in between, or the database is away
        if raw.pgconn.transaction_status == psycopg.pq.TransactionStatus.ACTIVE:
            _cancel(wrapper, raw)


def _cancel(wrapper: Any, raw: Any) -> None:
    try:
        # Before libpq 17, cancelling has no time limit, and stops all threads meanwhile: psycopg's C code keeps the
        # GIL.
        psycopg.capabilities.has_cancel_safe(check=True)
        raw.cancel_safe(timeout=CANCEL_SECONDS)
    except psycopg.Error as error:
        logger.debug("A statement could not be cancelled, and its session is ended: %s", error)
        _end_session(wrapper, raw)


def _end_session(wrapper: Any, raw: Any) -> None:
    """Shut down the socket, so that no thread waits for it any more, and have the server end the session."""
    descriptor, process_id = raw.fileno(), raw.info.backend_pid
    # A copy of the descriptor, because libpq will read the end of the stream and close its own.
    with socket.socket(fileno=os.dup(descriptor)) as copy:
        if raw.fileno() == descriptor:  # otherwise the number may have been given to another file before it was copied
            copy.shutdown(socket.SHUT_RDWR)
    parameters = {**wrapper.get_connection_params(), "connect_timeout": CANCEL_SECONDS}
    with closing(psycopg.connect(**parameters, autocommit=True)) as other:
        other.pgconn.send_query(b"SELECT pg_terminate_backend(%d)" % process_id)  # without waiting for the answer
