"""The database session that all maintenance routines share, along with its record of outages."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from django_pgqueue.core import clock
from django_pgqueue.core.names import session_name
from django_pgqueue.db.client.connection import Session, WatchedConnection
from django_pgqueue.db.client.reconnect import Outage
from django_pgqueue.worker.config import WorkerConfig


class MaintenanceSession(Session):
    """
    A `Session` that tracks whether the database *is_unavailable*, and when it was last *reconnected_at* (monotonic).

    *reconnect_seconds* is how long another worker's maintenance session may need to reconnect after an outage.
    """

    def __init__(self, config: WorkerConfig) -> None:
        # Abort an unanswered renewal early enough to retry it before the lease expires.
        super().__init__(config.database, session_name("maintenance"), config.lease / 6)
        self.is_unavailable = False
        self.reconnected_at = float("-inf")
        self.reconnect_seconds = self.max_reconnect_seconds(config.renewal_interval)
        self._outage = Outage(logging.WARNING)

    @contextmanager
    def transaction(self, limit_seconds: float | None = None) -> Iterator[WatchedConnection]:
        with super().transaction(limit_seconds) as connection:
            yield connection
        self._record_success()

    @contextmanager
    def single(self) -> Iterator[WatchedConnection]:
        with super().single() as connection:
            yield connection
        self._record_success()

    def failed(self, error: BaseException) -> float:
        """Record that *error* made the database unavailable. Return the seconds to wait before the next try."""
        self.is_unavailable = True
        self.close()
        return self._outage.failed(error)

    def _record_success(self) -> None:
        self._outage.recovered()
        if self.is_unavailable:
            self.is_unavailable = False
            self.reconnected_at = clock.now()
