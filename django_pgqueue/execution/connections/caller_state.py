"""Tell in what state a caller's thread is before it queries: in a transaction, in a test, or in an event loop."""

import asyncio
import os

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from django_pgqueue.db.base import IN_TEST, is_session_in_transaction


def open_transactions() -> list[BaseDatabaseWrapper]:
    """Return the thread's connections on which the caller has a transaction open, not counting that of a test."""
    return [each for each in connections.all(initialized_only=True) if each.connection is not None and _is_open(each)]


def _is_open(connection: BaseDatabaseWrapper) -> bool:
    if not all(map(is_from_test_case, connection.atomic_blocks)):
        return True
    return connection.vendor == "postgresql" and not is_in_test(connection) and is_session_in_transaction(connection)


def is_in_test(connection: BaseDatabaseWrapper) -> bool:
    """Whether *connection* is in the transaction of a ``TestCase``."""
    return hasattr(connection, IN_TEST) or any(map(is_from_test_case, connection.atomic_blocks))


def must_query_in_another_thread() -> bool:
    """
    Whether an event loop is running in this thread.

    The exception is a test that is allowed to query here anyway, as with pytest-playwright. Another thread would be
    outside its transaction.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    is_allowed = os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")
    return not (is_allowed and any(map(is_in_test, connections.all(initialized_only=True))))


def is_from_test_case(block: transaction.Atomic) -> bool:
    return block._from_testcase  # type: ignore[attr-defined]
