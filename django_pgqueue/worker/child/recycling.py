"""How many jobs a child runs, and how much memory it may use, before another takes its place."""

import logging
import resource
import sys
import time
from pathlib import Path

from django_pgqueue.worker.config import WorkerConfig

logger = logging.getLogger("django_pgqueue")

MEMORY_CHECK_SECONDS = 1.0  # between two looks at the memory in use

_STATM = Path("/proc/self/statm")


def resident_megabytes() -> float:
    """
    Return the memory that this process uses now, in units of 1,048,576 bytes.

    Where the system does not say that, return the most that the process has ever used.
    """
    try:
        pages = int(_STATM.read_text().split()[1])
    except (OSError, ValueError):
        unit = 1 if sys.platform == "darwin" else 1_024  # macOS counts bytes, others kilobytes
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1_048_576
    return pages * resource.getpagesize() / 1_048_576


class RecyclingPolicy:
    """
    Whether a child *retires*: it claims no more jobs, and ends when those in hand are done.

    It does when it has run ``--max-jobs`` or uses more than ``--max-memory``, or when the supervisor says so.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self.is_retiring = False
        self._jobs_left = float("inf") if config.max_jobs is None else config.max_jobs
        self._max_megabytes = config.max_memory
        self._slots = config.concurrency
        self._has_run_any = False
        self._memory_check_at = 0.0  # monotonic

    def retire(self) -> None:
        """Retire for a reason that the supervisor has. From any thread."""
        self.is_retiring = True

    def record_finished(self, jobs: int) -> None:
        """Count so many *jobs* that have run."""
        self._jobs_left -= jobs
        self._has_run_any = True

    def remaining(self, unfinished: int) -> float:
        """Return how many jobs may be claimed while so many are *unfinished*."""
        return 0 if self.is_retiring else self._jobs_left - unfinished

    def check_limits(self, unfinished: int) -> bool:
        """Retire if a limit is reached while so many jobs are *unfinished*. Return whether that has just happened."""
        if self.is_retiring:
            return False
        # Only jobs that slots run count here. The others may go back, and then the child can run more.
        has_started_all = self._jobs_left <= min(unfinished, self._slots)
        # A child that is too large before it has run anything would be followed by one that is as large.
        self.is_retiring = has_started_all or (self._has_run_any and self._exceeds_memory_limit())
        return self.is_retiring

    def _exceeds_memory_limit(self) -> bool:
        """Return whether the process has grown too large, and log it. Between two looks at the memory it has not."""
        if self._max_megabytes is None or time.monotonic() < self._memory_check_at:
            return False
        self._memory_check_at = time.monotonic() + MEMORY_CHECK_SECONDS
        if (used := resident_megabytes()) > self._max_megabytes:
            logger.info("Uses %d MB, more than --max-memory allows; no more jobs are claimed here.", used)
            return True
        return False
