"""
Notice that a child has run out of file descriptors or threads, as it does if a task leaks them.

Any job can then fail, and only a new process helps. A task that merely needed too many has freed them by the time it
ends, so its error is its own.
"""

import errno
import logging
import os
import threading
from functools import cache

import psycopg

from django_pgqueue.core.errors import exception_chain, format_message, group_members
from django_pgqueue.worker import system

logger = logging.getLogger("django_pgqueue")

SPARE_DESCRIPTORS = 16  # Enough for an ordinary job, so that a slow leak is found before it fails one.

NO_DESCRIPTORS = "Too many open files: a task may be leaking files or sockets, or 'ulimit -n' is too low."
NO_THREADS = "No more threads can be started: a task may be leaking them, or the system's limit is too low."


def shortage(error: BaseException | None = None) -> str:
    """Return what the process has run out of, or "". An attempt's *error* may call for a more thorough test."""
    causes = [] if error is None else [each for link in exception_chain(error) for each in group_members(link)]
    # libpq and name lookups don't say that they lack a descriptor.
    is_suspicious = any(isinstance(each, OSError | psycopg.OperationalError) for each in causes)
    if (is_suspicious or error is None) and _lacks_descriptors(pipes=SPARE_DESCRIPTORS // 2 if is_suspicious else 1):
        return NO_DESCRIPTORS
    return NO_THREADS if any(map(_is_about_threads, causes)) and _lacks_threads() else ""


@cache
def report(cause: str) -> None:
    """Log the result of `shortage`, once in each process."""
    logger.error("This process needs to be replaced. %s", cause)


def _lacks_descriptors(pipes: int) -> bool:
    """The system hands out the lowest free numbers, so one pipe is enough unless a few low ones happen to be free."""
    descriptors: list[int] = []
    try:
        for _ in range(pipes):
            descriptors += os.pipe()
        return descriptors[1] >= system.open_file_limit() - SPARE_DESCRIPTORS
    except OSError as error:
        return error.errno == errno.EMFILE
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _is_about_threads(error: BaseException) -> bool:
    """Processes count toward the same limit, and raise ``BlockingIOError``."""
    return isinstance(error, BlockingIOError) or "can't start new thread" in format_message(error)


def _lacks_threads() -> bool:
    try:
        threading.Thread(name="pgqueue-thread-test", daemon=True).start()
    except RuntimeError:
        return True
    return False
