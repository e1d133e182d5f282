"""
Keep an interruption from leaving the lock of an asgiref ``Local`` held.

Django keeps the time zone, the language and the caches in such objects, so every thread of the process needs their
locks. `METHODS` acquire the lock just before their ``try`` block, and an exception can arrive between the two.

`interruption` therefore waits until the thread is elsewhere. A thread that keeps waiting for the lock must be
interrupted all the same, and then calls `release`.
"""

from contextlib import suppress
from traceback import walk_tb
from types import TracebackType

METHODS = ("_DefaultLocal.__getattr__", "_DefaultLocal.__setattr__", "_DefaultLocal.__delattr__")


def release(traceback: TracebackType | None) -> None:
    """Release each lock that a frame in *traceback* has left to the current thread."""
    for frame, _line in walk_tb(traceback):
        if frame.f_code.co_qualname in METHODS and "self" in frame.f_locals:  # The task may have cleared the frame.
            with suppress(RuntimeError):  # The thread doesn't hold it.
                frame.f_locals["self"]._lock.release()
