"""
Keep the logging configuration of a library or the project from silencing failed jobs.

By default, ``dictConfig()`` and ``fileConfig()`` disable every existing logger that they don't name, and any code may
import a library that calls them. So a worker remembers which loggers were disabled before, and enables all others again
before it reports a job (see `worker.logs`). In any process, the package does the same around its own imports.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django_pgqueue.compat import FRAMEWORK_LOGGER

_EXTRA_POSITION = 8  # among the arguments that ``logging`` passes to ``Logger.makeRecord()``


class EnabledLoggers:
    """All loggers, including future ones, except those that are disabled now."""

    def __init__(self) -> None:
        self._disabled = {each for each in _all_loggers() if each.disabled}
        self._essential = {*map(logging.getLogger, ("django_pgqueue", FRAMEWORK_LOGGER))} - self._disabled
        if not self._essential:  # LOGGING has disabled both, so only a newer logger shows what a library does.
            self._essential = {logging.getLogger(__name__)} - self._disabled

    def restore(self) -> None:
        """Enable them again if one of those that report failed jobs has been disabled."""
        if any(each.disabled for each in self._essential):
            for each in _all_loggers() - self._disabled:
                each.disabled = False


def _all_loggers() -> set[logging.Logger]:
    return {each for each in [*logging.root.manager.loggerDict.values()] if isinstance(each, logging.Logger)}


@contextmanager
def keeping_loggers_enabled() -> Iterator[None]:
    """Apply `EnabledLoggers.restore` after the block."""
    loggers = EnabledLoggers()
    try:
        yield
    finally:
        loggers.restore()


def let_extra_replace_attributes() -> None:
    """
    Let ``extra`` replace an attribute, such as ``job_id``, that the project's record factory has set.

    Python would raise ``KeyError`` in the code that is logging. This changes only the package's own logger.
    """
    logger = logging.getLogger("django_pgqueue")

    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        try:
            return type(logger).makeRecord(logger, *args, **kwargs)
        except KeyError:
            if len(args) <= _EXTRA_POSITION or not (extra := args[_EXTRA_POSITION]):
                raise
        args = (*args[:_EXTRA_POSITION], None, *args[_EXTRA_POSITION + 1 :])
        record = type(logger).makeRecord(logger, *args, **kwargs)
        vars(record).update(extra)
        return record

    logger.makeRecord = make_record  # type: ignore[method-assign]
