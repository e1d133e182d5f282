"""Decide when a child is recycled because of ``--max-jobs`` or ``--max-memory``."""

import logging
import resource
import sys
from pathlib import Path

from django_pgqueue.core import clock
from django_pgqueue.worker.config import WorkerConfig

logger = logging.getLogger("django_pgqueue")

MEMORY_CHECK_SECONDS = 1.0

_STATM = Path("/proc/self/statm")


def resident_megabytes() -> float:
    """
    Return this process's resident memory in units of 1,048,576 bytes.

    Without ``/proc``, return the peak instead of the current value.
    """
    try:
        pages = int(_STATM.read_text().split()[1])
    except (OSError, ValueError):
        unit = 1 if sys.platform == "darwin" else 1_024  # macOS reports bytes, other systems kilobytes
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1_048_576
    return pages * resource.getpagesize() / 1_048_576


class RecyclingPolicy:
    """
    Decides when a child *retires*: it stops claiming, and exits once its jobs in flight are finalized.

    A child retires when it has run ``--max-jobs``, uses more than ``--max-memory``, or is told to by the supervisor.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self.is_retiring = False
        self._jobs_left = float("inf") if config.max_jobs is None else config.max_jobs
        self._max_megabytes = config.max_memory
        self._slots = config.concurrency
        self._has_run_any = False
        self._memory_check_at = 0.0  # monotonic

    def retire(self) -> None:
        """Retire at the supervisor's request. Thread-safe."""
        self.is_retiring = True

    def record_finished(self, jobs: int) -> None:
        """Add *jobs* to the number of jobs run."""
        self._jobs_left -= jobs
        self._has_run_any = True

    def remaining(self, unfinished: int) -> float:
        """Return how many more jobs may be claimed, given the number of *unfinished* ones."""
        return 0 if self.is_retiring else self._jobs_left - unfinished

    def check_limits(self, unfinished: int) -> bool:
        """Retire if a limit is reached, counting *unfinished* jobs. Return whether this call began the retirement."""
        if self.is_retiring:
            return False
        # Count only running jobs. Prefetched ones may be released, in which case the child can run more.
        has_started_all = self._jobs_left <= min(unfinished, self._slots)
        # If a child is too large before its first job, its replacement would be too.
        self.is_retiring = has_started_all or (self._has_run_any and self._exceeds_memory_limit())
        return self.is_retiring

    def _exceeds_memory_limit(self) -> bool:
        """Return whether the process uses too much memory, and log it. Between measurements, return False."""
        if self._max_megabytes is None or clock.now() < self._memory_check_at:
            return False
        self._memory_check_at = clock.now() + MEMORY_CHECK_SECONDS
        if (used := resident_megabytes()) > self._max_megabytes:
            logger.info("This child uses %d MB, more than --max-memory allows, and stops claiming jobs.", used)
            return True
        return False
