"""
The event loop in which all async tasks of a child run, in a thread of its own.

While an async task runs, the thread of its slot waits for it. *Synchronous parts* of the task are the functions that it
calls by ``sync_to_async``, as the async ORM does. The waiting thread runs them, so the task has database connections of
its own, and they are cleaned up like those of a sync task. What a task calls by ``asyncio.to_thread`` runs in any
thread.

What a task leaves running in the loop goes on beside later tasks. But the slot first finishes the synchronous parts
that were called before the task returned.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any, cast

from asgiref.sync import SyncToAsync, ThreadSensitiveContext

from django_pgqueue.execution.connections import check_no_open_transactions, leave_for_good

logger = logging.getLogger("django_pgqueue")

STOP_SECONDS = 1.0
# Threads for ``asyncio.to_thread`` beyond one for each slot: a task may make several calls at once, and the call of a
# cancelled task keeps its thread. They start on demand.
EXTRA_THREADS = 32

Function = Callable[[], Coroutine[Any, Any, Any]]
End = tuple[Any, BaseException | None]  # what a function has returned, and what it has raised


class EventLoop:
    """The loop and its thread start with the first task."""

    def __init__(self, slots: int) -> None:
        self._max_threads = slots + EXTRA_THREADS
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._stopping = False

    def run(self, function: Function) -> End:
        """
        Call the async *function* in the loop, while the calling thread runs its synchronous parts.

        Return what it has returned, and what it has raised.
        """
        parts = _SynchronousParts(self.loop(), function)
        end = parts.work()
        # asgiref notes in the thread in which loop its synchronous parts began. A sync task that runs here later, and
        # calls `async_to_sync`, would use this loop instead of one of its own.
        SyncToAsync.threadlocal.__dict__.clear()
        return end

    def stop(self) -> None:
        """End the loop, or leave it to the end of the process if something blocks it for STOP_SECONDS."""
        if self._loop is not None and self._thread is not None:
            self._stopping = True
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(STOP_SECONDS)
            if not self._thread.is_alive():
                self._loop.close()

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop, and start it if this is the first call."""
        if self._loop is not None and self._thread is not None:
            return self._loop
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._loop.set_default_executor(_AnyThreads(self._max_threads, thread_name_prefix="pgqueue-async-any"))
                self._thread = threading.Thread(
                    target=self._work, args=(self._loop,), name="pgqueue-async", daemon=True
                )
                self._thread.start()
            return self._loop

    def _work(self, loop: asyncio.AbstractEventLoop) -> None:
        while not self._stopping:
            try:
                loop.run_forever()
            except BaseException:
                # asyncio lets a SystemExit out of the loop, in which other tasks are still running.
                logger.debug("An async task has left the event loop; going on.", exc_info=True)


class _SynchronousParts:
    """The synchronous parts of one async function. asgiref takes this for an executor, and calls `submit`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, function: Function) -> None:
        self._loop = loop
        self._function = function
        self._waiting: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._end: End | None = None  # it stays so if another task cancels the function before it begins

    def _start(self) -> None:
        self._loop.create_task(self._call()).add_done_callback(self._finish)

    def _finish(self, task: object = None) -> None:
        """Let `work` return."""
        self._waiting.put(None)

    async def _call(self) -> None:
        # The callback is only needed if the task is cancelled before it starts. It would cost a loop iteration.
        cast(asyncio.Task[None], asyncio.current_task()).remove_done_callback(self._finish)
        context = ThreadSensitiveContext()
        try:
            async with context:
                # asgiref looks here for the thread of a context, and would start a new one if it found none.
                SyncToAsync.context_to_thread_executor[context] = self  # type: ignore[assignment]
                try:
                    self._end = await self._function(), None
                finally:
                    del SyncToAsync.context_to_thread_executor[context]  # or asgiref would shut it down
        except BaseException as error:
            self._end = None, error
        self._finish()

    def submit(self, part: Callable[..., Any], *args: Any) -> Future[Any]:
        """Have `work` call *part*."""
        future: Future[Any] = Future()
        self._waiting.put((future, partial(part, *args)))
        return future

    def work(self) -> End:
        """Have the function called, and run its parts until it has ended."""
        self._loop.call_soon_threadsafe(self._start)
        while (waiting := self._waiting.get()) is not None:
            _run_part(*waiting)
            del waiting  # frees it, while this waits for the next
        end, self._end = self._end, None
        return end or (None, asyncio.CancelledError())


def _run_part(future: Future[Any], part: Callable[[], Any]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        returned = part()
    except BaseException as error:
        future.set_exception(error)
        del future  # the error's traceback refers to this frame
    else:
        future.set_result(returned)


class _AnyThreads(ThreadPoolExecutor):
    """
    The threads of ``asyncio.to_thread``.

    Each part of a task may get another thread, so nothing that belongs to the task may stay in one.
    """

    def submit(self, part: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(_and_leave_clean, partial(part, *args, **kwargs))


def _and_leave_clean(part: Callable[[], Any]) -> Any:
    """Return what *part* returns. Raise `TransactionLeftOpen` if what it wrote would be rolled back."""
    try:
        returned = part()
        check_no_open_transactions()
        return returned
    finally:
        leave_for_good()
