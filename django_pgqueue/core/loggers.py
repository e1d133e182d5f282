"""Keep the project's modules from silencing a worker when it imports them."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from django_pgqueue.compat import FRAMEWORK_LOGGER


class EnabledLoggers:
    """The loggers that are enabled now. By default, ``dictConfig()`` disables every logger that it doesn't name."""

    def __init__(self) -> None:
        loggers = [*logging.root.manager.loggerDict.values()]
        self._all = [each for each in loggers if isinstance(each, logging.Logger) and not each.disabled]
        self._essential = [each for each in self._all if each.name in ("django_pgqueue", FRAMEWORK_LOGGER)]

    def restore(self) -> None:
        """Enable them again if one of those that report failed jobs has been disabled."""
        if any(each.disabled for each in self._essential):
            for each in self._all:
                each.disabled = False


@contextmanager
def keeping_loggers_enabled() -> Iterator[None]:
    """Apply `EnabledLoggers.restore` after the block."""
    loggers = EnabledLoggers()
    try:
        yield
    finally:
        loggers.restore()
