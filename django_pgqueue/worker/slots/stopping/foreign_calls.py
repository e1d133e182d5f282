"""
Find the calls that an interrupted attempt has in threads that aren't the worker's.

Those pools don't tell the worker about their calls, so this reads the threads' stacks. If a pool's code changes, its
calls are no longer found, and only outlive their attempt. Workers therefore refuse an unknown anyio (`anyio_threads`).
"""

import asyncio
import threading
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from contextvars import Context
from typing import Any

from django_pgqueue.core import clock
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution.current import ResourceOwner, current_resources
from django_pgqueue.worker import anyio_threads
from django_pgqueue.worker.slots.frames import frames_of
from django_pgqueue.worker.slots.interruption import REPEAT_SECONDS
from django_pgqueue.worker.slots.thread_connections import last_user_of
from django_pgqueue.worker.slots.threads import is_foreign

from .calls import OffloadedCall, is_in_query

# What identifies a call in a pool: its future in a ``ThreadPoolExecutor``, or its context in anyio.
Work = Future[Any] | Context | None


class ForeignCall(OffloadedCall):
    """The call *work* in *thread*. Without *work*, the thread is not in a pool, and all that it does is one call."""

    def __init__(self, thread: threading.Thread, work: Work) -> None:
        self.stop_at = 0.0
        self._thread = thread
        self._work = work
        self._found_at = clock.now()
        if isinstance(work, Future):  # The pool's thread runs this before it takes another call.
            work.add_done_callback(lambda future: self._end())

    @property
    def thread(self) -> threading.Thread | None:
        thread = self._thread
        if thread is None or not thread.is_alive():
            return None
        return None if isinstance(self._work, Context) and work_of(thread) is not self._work else thread

    @property
    def must_be_waited_for(self) -> bool:
        """A thread outside a pool may never exit, so it is waited for only as long as a cleanup may take."""
        if self.thread is None:
            return False
        return self._work is not None or clock.now() < self._found_at + REPEAT_SECONDS

    def fail_if_lost(self, reason: type[Interruption]) -> None:
        """An exception that arrives just after the function has returned ends the pool's thread, but not the future."""
        thread = self._thread
        if isinstance(self._work, Future) and thread is not None and not thread.is_alive():
            with suppress(InvalidStateError):
                self._work.set_exception(reason())


def foreign_threads() -> list[threading.Thread]:
    """Return the threads that the project has started."""
    return [each for each in threading.enumerate() if is_foreign(each) and not each.name.startswith("pgqueue-")]


def find_calls(resources: ResourceOwner, awaited: Collection[object]) -> Iterator[tuple[threading.Thread, Work]]:
    """Yield the calls that are *awaited*, and those that are known to run in the context of the attempt."""
    for thread in foreign_threads():
        work = work_of(thread)
        is_awaited = thread in awaited or (isinstance(work, Future) and work in awaited)
        is_from_anyio = isinstance(work, Context) and work.get(current_resources) is resources
        if is_awaited or is_from_anyio or (last_user_of(thread) is resources and is_in_query(thread)):
            yield thread, work


def work_of(thread: threading.Thread) -> Work:
    """Return the outermost call of a pool that *thread* is running."""
    work: object = None
    callee = None
    for frame in frames_of(thread):
        if frame.f_code.co_qualname == "_WorkItem.run":
            work = getattr(frame.f_locals.get("self"), "future", None)
        elif (context := anyio_threads.context_in(thread, frame, callee)) is not None:
            work = context
        callee = frame
    return work if isinstance(work, Future | Context) else None


def awaited_by(thread: threading.Thread, loops: Iterable[asyncio.AbstractEventLoop]) -> Iterator[object]:
    """Yield the futures and threads for which a sync task is waiting, in its *thread* or its event *loops*."""
    for frame in frames_of(thread):
        if frame.f_code.co_qualname in ("Future.result", "Future.exception", "Thread.join"):
            yield frame.f_locals.get("self")
        elif frame.f_code.co_qualname == "ThreadPoolExecutor.shutdown":
            yield from _running_in(frame.f_locals.get("self"))
        elif frame.f_globals.get("__name__") == Future.__module__:  # ``map()``, ``wait()`` or ``as_completed()``
            futures = frame.f_locals.get("fs", ())
            yield from futures.copy() if hasattr(futures, "copy") else ()
    for loop in loops:  # Their pools run the ``to_thread()`` calls.
        yield from _running_in(getattr(loop, "_default_executor", None))


def _running_in(pool: object) -> Iterator[Work]:
    return map(work_of, getattr(pool, "_threads", set()).copy())
