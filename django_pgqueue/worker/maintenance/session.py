"""The session that all duties of upkeep share: when the database is away for one of them, it is for all."""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from django_pgqueue.db.connection import Session, WatchedConnection
from django_pgqueue.db.reconnect import Outage
from django_pgqueue.worker.config import WorkerConfig


class MaintenanceSession(Session):
    """
    A `Session` that knows whether the database *is_away*, and at which monotonic moment it was *back_at* last.

    *return_seconds* is how long the same session of another worker may need to come back after an outage.
    """

    def __init__(self, config: WorkerConfig) -> None:
        # A renewal without an answer is broken off while there is time to send it again before the lease ends.
        super().__init__(config.database, f"pgqueue upkeep {os.getpid()}", config.renewal_interval / 2)
        self.is_away = False
        self.back_at = float("-inf")
        self.reconnect_seconds = self.max_reconnect_seconds(config.renewal_interval)
        self._outage = Outage(logging.WARNING)

    @contextmanager
    def transaction(self, limit_seconds: float | None = None) -> Iterator[WatchedConnection]:
        with super().transaction(limit_seconds) as connection:
            yield connection
        self._has_answered()

    @contextmanager
    def single(self) -> Iterator[WatchedConnection]:
        with super().single() as connection:
            yield connection
        self._has_answered()

    def failed(self, error: BaseException) -> float:
        """Note that the database is away, as *error* says. Return how many seconds to pause before the next try."""
        self.is_away = True
        self.close()
        return self._outage.failed(error)

    def _has_answered(self) -> None:
        self._outage.recovered()
        if self.is_away:
            self.is_away = False
            self.back_at = time.monotonic()
