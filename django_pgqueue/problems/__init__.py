"""
Detect problems with jobs and workers, and suggest a remedy for each.

The admin overview, ``manage.py pgqueue_health`` and ``manage.py pgqueue doctor`` all report these messages.

Read `detection` first, which runs the checks. Most other modules have the messages of one subject.
"""

from .detection import find_problems, locked_tables
from .problem import Link, Problem, Severity

__all__ = ["Link", "Problem", "Severity", "find_problems", "locked_tables"]
