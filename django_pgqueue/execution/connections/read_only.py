"""
Tell a primary that has become read-only from a replica, or from a session that a task made read-only.

All three raise the same error, and only the session that raised it can say which it was. A task may have released that
session by the time the error ends it, so the answer is recorded before the release.
"""

import time

from django.db import DEFAULT_DB_ALIAS
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.pq import TransactionStatus

from . import sessions
from .pooling_backends import driver_connection

# reset_val ignores values that the task has set for its own session.
READ_ONLY_SERVER_SQL = b"""
SELECT pg_is_in_recovery() OR reset_val::bool FROM pg_settings WHERE name = 'default_transaction_read_only'
"""
_REPORTED_PARAMETERS = (b"default_transaction_read_only", b"in_hot_standby")

_primaries: set[str] = set()  # The aliases that are expected to accept writes. Any other may be a replica.
_jobs_database = ""
_seen_at = 0.0


def watch(jobs_database: str) -> None:
    """Expect the default database and *jobs_database* to accept writes."""
    global _primaries, _jobs_database, _seen_at
    _primaries, _jobs_database, _seen_at = {DEFAULT_DB_ALIAS, jobs_database}, jobs_database, 0.0


def check_before_release(wrapper: BaseDatabaseWrapper) -> None:
    """Like `check`, but without a query unless there is a sign of a read-only server."""
    raw = driver_connection(wrapper.connection)
    if raw is None or (pgconn := raw.pgconn).transaction_status != TransactionStatus.IDLE:
        return
    # A rollback clears errors_occurred, and a pooler may not forward the parameters.
    if wrapper.errors_occurred or b"on" in map(pgconn.parameter_status, _REPORTED_PARAMETERS):
        check(wrapper)


def check(wrapper: BaseDatabaseWrapper) -> None:
    """Record whether *wrapper* is connected to a read-only server that should accept writes."""
    global _seen_at
    raw = driver_connection(wrapper.connection)
    if wrapper.alias in _primaries and wrapper.vendor == "postgresql" and raw is not None:
        result = sessions.query(raw, READ_ONLY_SERVER_SQL)
        if result is not None and result.get_value(0, 0) == b"t":
            _seen_at = time.monotonic()
            # Later jobs would read old data there. If the jobs are elsewhere, the default may be a replica on purpose.
            if wrapper.alias == _jobs_database:
                sessions.never_reuse(raw)


def was_seen_since(timestamp: float) -> bool:
    """Return whether a check in any thread has found a read-only server since *timestamp*, a ``time.monotonic()``."""
    return _seen_at >= timestamp
