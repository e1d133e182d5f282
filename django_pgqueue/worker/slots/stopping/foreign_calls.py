"""
Find the calls that an interrupted attempt has in threads that aren't the worker's.

Those pools don't tell the worker about their calls, so this reads the threads' stacks. If a pool's code changes, its
calls are no longer found, and only outlive their attempt.
"""

import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import Future
from contextvars import Context
from dataclasses import dataclass
from types import FrameType
from typing import Any

from django_pgqueue.execution.current import current_resources
from django_pgqueue.worker.slots.interruption import CancellableCall, InterruptibleCall
from django_pgqueue.worker.slots.threads import PoolThread


@dataclass(slots=True, eq=False)
class ForeignCall:
    """A call in *runner*. Without *work*, which identifies it in a pool, everything in that thread counts."""

    runner: threading.Thread
    work: object = None
    stop_at: float = 0.0

    @property
    def thread(self) -> threading.Thread | None:
        """The thread, until it moves on to another call."""
        return self.runner if self.work is None or self._current_work() is self.work else None

    @property
    def is_running_in_pool(self) -> bool:
        """Only such a call can be waited for, because other threads may never exit."""
        return self.thread is not None and self._current_work() is not None

    def _current_work(self) -> object:
        return _work_of(sys._current_frames().get(self.runner.ident or 0)) if self.runner.is_alive() else None


def find_calls(owner: object, code: InterruptibleCall | CancellableCall) -> Iterator[ForeignCall]:
    """Yield the calls that *owner* has given to anyio, and those for which a sync task's *code* is waiting."""
    awaited = set(_awaited_by(code)) if isinstance(code, InterruptibleCall) else set()
    tops = sys._current_frames()
    for thread in threading.enumerate():
        if isinstance(thread, PoolThread):
            continue
        work = _work_of(tops.get(thread.ident or 0))
        if thread in awaited:
            yield ForeignCall(thread)
        elif (
            (work.get(current_resources) is owner)
            if isinstance(work, Context)
            else (work is not None and work in awaited)
        ):
            yield ForeignCall(thread, work)


def _work_of(top: FrameType | None) -> Future[Any] | Context | None:
    """Return the future of a ``ThreadPoolExecutor`` call on the stack of *top*, or the context of an anyio call."""
    work, name = None, ""
    for frame, _line in traceback.walk_stack(top) if top else ():
        callee, name = name, frame.f_code.co_qualname
        if name == "_WorkItem.run":
            work = getattr(frame.f_locals.get("self"), "future", None)
        elif name == "WorkerThread.run" and callee != "Queue.get":  # Older versions keep the context while idle.
            work = frame.f_locals.get("context")
    return work if isinstance(work, Future | Context) else None


def _awaited_by(code: InterruptibleCall) -> Iterator[object]:
    """Yield the futures and threads for which a sync task is waiting."""
    for frame, _line in code.frames():
        if frame.f_code.co_qualname in ("Future.result", "Future.exception", "Thread.join"):
            yield frame.f_locals.get("self")
        elif frame.f_code.co_qualname == "ThreadPoolExecutor.shutdown":
            yield from getattr(frame.f_locals.get("self"), "_threads", set()).copy()
        elif frame.f_globals.get("__name__") == Future.__module__:  # ``map()``, ``wait()`` or ``as_completed()``
            futures = frame.f_locals.get("fs", ())
            yield from futures.copy() if hasattr(futures, "copy") else ()
    for loop in code.loops():  # These run its ``to_thread()`` calls.
        yield from getattr(getattr(loop, "_default_executor", None), "_threads", set()).copy()
