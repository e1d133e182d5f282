"""Tools for testing a project's tasks."""

from .runner import arun_jobs, run_jobs

__all__ = ["arun_jobs", "run_jobs"]
