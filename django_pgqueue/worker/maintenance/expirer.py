"""The maintenance routine that cancels waiting jobs which have expired. See `db.expiry`."""

import logging
from collections.abc import Callable

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.db import expiry

from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

BATCH_ROWS = 1_000
POLL_SECONDS = 1.0


class Expirer:
    """Poll for expired jobs, but only from `wake` until no live job has an expiry time. *count* receives counters."""

    def __init__(self, session: MaintenanceSession, count: Callable[[TaskCounters], object]) -> None:
        self._session = session
        self._count = count
        self._is_needed = False

    def wake(self) -> None:
        self._is_needed = True

    def expire(self) -> float:
        """Cancel a batch of expired jobs. Return the seconds until the next call."""
        if not self._is_needed:
            return POLL_SECONDS
        with self._session.transaction() as connection:
            jobs = expiry.expire_due(connection, BATCH_ROWS)
            self._is_needed = bool(jobs) or expiry.any_expiring(connection)
        if jobs:
            counters = TaskCounters()
            for job in jobs:
                counters.of(job.queue_name, job.task_path).expired += 1
            self._count(counters)
            logger.info("%d job(s) expired before they could start.", len(jobs))
        return 0.0 if len(jobs) == BATCH_ROWS else POLL_SECONDS
