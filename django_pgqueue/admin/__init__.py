"""
Admin pages for jobs, dead letters, workers, schedules, paused queues and effects.

Pages stay cheap at any table size and never block workers: lists count at most 10,000 rows, load only small
arguments and no results or tracebacks, and never read the whole job table. Viewing a page locks no rows.
"""

from . import effects, paused_queues, schedules  # noqa: F401 (registers their admin classes)
from .jobs import JobAdmin
from .workers import WorkerAdmin

__all__ = ["JobAdmin", "WorkerAdmin"]
