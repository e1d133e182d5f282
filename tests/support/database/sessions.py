"""
Pass the default connection from one transactional test to the next.

Django closes it after each of them. A new backend then loads the catalog and compiles the triggers again, which costs
more than most tests do. ``DISCARD ALL`` resets the session and keeps those caches.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import psycopg
from django.db import connections
from django.db.backends.signals import connection_created
from django.test import TransactionTestCase


@contextmanager
def reusing_sessions() -> Iterator[None]:
    """Reuse only a connection that was opened before a test began, and whose client side the test left unchanged."""
    set_up = TransactionTestCase._fixture_setup.__func__
    kept = connections["default"]
    pristine = None

    def open_before_test(test_class: type) -> None:
        nonlocal kept, pristine
        connection = connections["default"]
        if pristine is None or _client_state(connection) != pristine:
            kept.close()  # It is another object after Playwright's event loop has started or stopped.
            connection.close()
            connection.ensure_connection()
            kept, pristine = connection, _client_state(connection)
        set_up(test_class)

    def reset_after_test(test: TransactionTestCase) -> bool:
        for connection in connections.all(initialized_only=True):
            if pristine is not None and _client_state(connection) == pristine:
                _reset(connection)
            else:
                connection.close()
        return False

    changes = {"_fixture_setup": classmethod(open_before_test), "_should_reload_connections": reset_after_test}
    with mock.patch.multiple(TransactionTestCase, **changes):
        yield
    kept.close()


def _client_state(connection: Any) -> tuple | None:
    session: psycopg.Connection | None = connection.connection
    return session and (
        (session, session.pgconn.transaction_status, session.autocommit, session.isolation_level, session.read_only),
        (session.prepare_threshold, session.cursor_factory, [*session._notice_handlers, *session._notify_handlers]),
        (connection.in_atomic_block, connection.errors_occurred, connection.close_at, len(connection.run_on_commit)),
    )


def _reset(connection: Any) -> None:
    connection.connection.execute("DISCARD ALL")
    # Otherwise this test's reads and writes would be counted during the next one.
    connection.connection.execute("SELECT pg_stat_force_next_flush()")
    connection.init_connection_state()
    connection_created.send(sender=type(connection), connection=connection)
