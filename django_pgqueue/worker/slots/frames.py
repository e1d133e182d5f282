"""Read the Python stack of another thread."""

import gc
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_collector_lock = threading.Lock()


def frames_of(thread: threading.Thread) -> list[FrameType]:
    """Return the current frames of *thread*, innermost first."""
    return [frame for frame, _line in stack_of(thread.ident or 0)]


def stack_of(thread_id: int) -> list[tuple[FrameType, int]]:
    """Return the current frames of a thread and their line numbers, innermost first. One that has ended has none."""
    with _without_garbage_collection():
        top = sys._current_frames().get(thread_id)
        return [] if top is None else list(traceback.walk_stack(top))


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """
    Python 3.11 may collect garbage at any allocation, including those with which it exposes a thread's frames.

    ``sys._current_frames()`` holds the lock on the list of threads meanwhile. The whole process then deadlocks if the
    garbage has a ``threading.local``, or if a finalizer lets another thread run that needs the lock.

    Source: CPython issue 106883.
    """
    if sys.version_info >= (3, 12):
        yield
        return
    with _collector_lock:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()
