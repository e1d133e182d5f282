"""
Notice that a job has failed because a task left an event loop running in its thread.

Playwright's sync API marks its loop as running from ``start()`` to ``stop()``. Meanwhile, the thread can neither use
the ORM nor start another loop. A task may keep its browser on purpose, so the loop alone is no reason to act.

The child is replaced as well as the thread, because a browser in a global variable works only in its own thread.
"""

import asyncio
import logging
import threading
from inspect import CO_COROUTINE
from traceback import walk_tb

from django.core.exceptions import SynchronousOnlyOperation

from django_pgqueue.core.errors import exception_chain, format_message, get_traceback, group_members

logger = logging.getLogger("django_pgqueue")

# These errors have no class of their own.
REFUSALS = (
    "cannot be called from a running event loop",  # asyncio.run()
    "while another loop is running",  # run_until_complete() of a new loop
    "event loop is already running",  # run_until_complete() of the current loop
    "in the same thread as an async event loop",  # async_to_sync()
    "Already running asyncio in this thread",  # anyio.run()
    "Sync API inside the asyncio loop",  # sync_playwright()
)


class _ThreadState(threading.local):
    has_caused_error = False


_thread = _ThreadState()


def check(error: BaseException | None) -> None:
    """Examine the *error* with which a task or a sync call has just ended. Don't call this in the worker's own loop."""
    if error is None or _thread.has_caused_error or asyncio._get_running_loop() is None:
        return
    if any(_is_refusal(each) for link in exception_chain(error) for each in group_members(link)):
        _thread.has_caused_error = True
        logger.warning(
            "A task has left an event loop running in its thread, which has caused an error; its process is replaced. "
            "Playwright does that between start() and stop(), so use 'with sync_playwright()' instead."
        )


def has_caused_error() -> bool:
    """Return whether `check` has found that the calling thread must run no more jobs."""
    return _thread.has_caused_error


def _is_refusal(error: BaseException) -> bool:
    if any(frame.f_code.co_flags & CO_COROUTINE for frame, _ in walk_tb(get_traceback(error))):
        return False  # Async code would get this error in any thread.
    message = format_message(error)
    return isinstance(error, SynchronousOnlyOperation) or any(each in message for each in REFUSALS)
