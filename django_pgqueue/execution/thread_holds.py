"""
Keep a thread from moving on while the worker stops its query or program.

Stopping takes a few milliseconds, in which the wait may end by itself. The cancellation or the exception would then hit
whatever the thread does next: its cleanup, the record of an effect, or another job's call. The worker therefore *holds*
the thread first, and the thread calls `wait_while_held` before each of those steps.

Each side announces itself before it looks at the other, so at least one of them notices.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_holds: dict[threading.Thread, threading.Lock] = {}  # Each is locked until `holding` ends.
_protected: set[threading.Thread] = set()


@contextmanager
def holding(thread: threading.Thread) -> Iterator[None]:
    """Make *thread* wait for the end of the block if it calls `wait_while_held`."""
    hold = threading.Lock()
    with hold:
        _holds[thread] = hold
        try:
            yield
        finally:
            _holds.pop(thread, None)


def wait_while_held() -> None:
    """Wait until the calling thread is not held. An exception that was sent to it arrives here at the latest."""
    hold = _holds.pop(threading.current_thread(), None)
    if hold is not None:
        hold.acquire()  # Not an event, whose own lock an interruption could leave held.


def protect() -> None:
    """Keep the worker from stopping anything in the calling thread until `unprotect`."""
    _protected.add(threading.current_thread())
    wait_while_held()


def unprotect() -> None:
    _protected.discard(threading.current_thread())


def is_protected(thread: threading.Thread) -> bool:
    return thread in _protected
