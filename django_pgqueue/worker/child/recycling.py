"""Decide when a child is recycled because of ``--max-jobs`` or ``--max-memory``."""

import logging

from django_pgqueue.core import clock
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.system import resident_megabytes

logger = logging.getLogger("django_pgqueue")

MEMORY_CHECK_SECONDS = 1.0


class RecyclingPolicy:
    """
    Decides when a child *retires*: it stops claiming, and exits once its jobs in flight are finalized.

    Only a child with ``--max-jobs`` or ``--max-memory`` has a policy.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self._max_jobs = config.max_jobs or float("inf")
        self._max_megabytes = config.max_memory
        self._slots = config.concurrency
        self._memory_check_at = 0.0  # monotonic

    def is_due(self, finished: int, unfinished: int) -> bool:
        """Return whether a limit is reached, given the numbers of *finished* and *unfinished* jobs."""
        # Count only running jobs. Prefetched ones may be released, in which case the child can run more.
        has_started_all = finished + min(unfinished, self._slots) >= self._max_jobs
        # If a child is too large before its first job, its replacement would be too.
        return has_started_all or (finished > 0 and self._exceeds_memory_limit())

    def _exceeds_memory_limit(self) -> bool:
        """Return whether the process uses too much memory, and log it. Between measurements, return False."""
        if self._max_megabytes is None or clock.now() < self._memory_check_at:
            return False
        self._memory_check_at = clock.now() + MEMORY_CHECK_SECONDS
        if (used := resident_megabytes()) > self._max_megabytes:
            logger.info("This child uses %d MB, more than --max-memory allows, and stops claiming jobs.", used)
            return True
        return False
