"""Tools for testing a project's tasks, with pytest or with Django's test cases."""

from .assertions import (
    CapturedJobs,
    aassert_enqueued,
    aassert_not_enqueued,
    assert_enqueued,
    assert_not_enqueued,
    capture_jobs,
)
from .clock import aadvance_time, advance_time
from .runner import arun_jobs, run_jobs

__all__ = [
    "CapturedJobs",
    "aadvance_time",
    "aassert_enqueued",
    "aassert_not_enqueued",
    "advance_time",
    "arun_jobs",
    "assert_enqueued",
    "assert_not_enqueued",
    "capture_jobs",
    "run_jobs",
]
