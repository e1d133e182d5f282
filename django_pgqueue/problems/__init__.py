"""
Detect problems with jobs and workers, and suggest a remedy for each.

The admin overview, ``manage.py pgqueue_health`` and ``manage.py pgqueue doctor`` all report these messages.
"""

from .detection import find_problems, locked_tables

__all__ = ["find_problems", "locked_tables"]
