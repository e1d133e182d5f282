"""Keep the project's modules from silencing a worker when it imports them."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from django_pgqueue.compat import FRAMEWORK_LOGGER


@contextmanager
def keeping_loggers_enabled() -> Iterator[None]:
    """
    Enable the loggers that the block has disabled, if those that report failed jobs are among them.

    By default, a module's ``dictConfig()`` or ``fileConfig()`` disables every logger that it doesn't name.
    """
    loggers = [*logging.root.manager.loggerDict.values()]
    enabled = [each for each in loggers if isinstance(each, logging.Logger) and not each.disabled]
    try:
        yield
    finally:
        if any(each.disabled and each.name in ("django_pgqueue", FRAMEWORK_LOGGER) for each in enabled):
            for each in enabled:
                each.disabled = False
