"""The maintenance routine that cancels waiting jobs which have expired. See `db.expiry`."""

import logging
from collections.abc import Callable

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.db import expiry
from django_pgqueue.worker.quarantine import Quarantine

from .routines import Batch, Unfinished
from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

BATCH_ROWS = 1_000
POLL_SECONDS = 1.0


class Expirer:
    """
    Cancel expired jobs, and pass their statistics to *count*.

    Polling starts with `wake`, and stops when no live job has an expiry time.
    """

    def __init__(self, session: MaintenanceSession, count: Callable[[TaskCounters], object]) -> None:
        self.batch = Batch(BATCH_ROWS)
        self.quarantine = Quarantine("expired")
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
            due = expiry.lock_due(connection, self.batch.rows, self.quarantine.excluded_ids)
            jobs = self.quarantine.write(connection, due, lambda part: expiry.expire(connection, [j.id for j in part]))
            self._is_needed = bool(due) or expiry.any_expiring(connection)
        if jobs:
            counters = TaskCounters()
            for job in jobs:
                counters.of(job.queue_name, job.task_path).expired += 1
            self._count(counters)
            logger.info("%d job(s) expired before they could start.", len(jobs))
        return Unfinished(0.0) if len(due) == self.batch.rows else POLL_SECONDS
