"""Close the connections that a call has opened outside a worker. Those that the project had opened stay as they are."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.pq import TransactionStatus

from .pooling_backends import driver_connection, has_own_pool


@contextmanager
def closing_new_connections(close: Callable[[BaseDatabaseWrapper], None]) -> Iterator[None]:
    """After the block, call *close* with each wrapper that had no connection before it and has no transaction now."""
    connected = [each for each in connections.all(initialized_only=True) if each.connection is not None]
    try:
        yield
    finally:
        for wrapper in connections.all(initialized_only=True):
            if wrapper not in connected and not _has_transaction(wrapper):
                close(wrapper)


def _has_transaction(wrapper: BaseDatabaseWrapper) -> bool:
    if wrapper.connection is None:
        return False
    if not wrapper.autocommit:  # The project has yet to commit the job.
        return True
    pgconn = getattr(driver_connection(wrapper.connection), "pgconn", None)  # other drivers have none
    return pgconn is not None and pgconn.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR)


def return_to_pool(wrapper: BaseDatabaseWrapper) -> None:
    """
    Close *wrapper* if its connection is from a pool. Django does that only in the thread of a request.

    Any other connection ends with its thread, and closing it would cost each call a login.
    """
    if wrapper.connection is not None and (wrapper.settings_dict["OPTIONS"].get("pool") or has_own_pool(wrapper)):
        wrapper.close()
