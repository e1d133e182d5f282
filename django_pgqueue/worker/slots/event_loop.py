"""
The event loop that runs all async tasks of a child, in its own thread.

While an async task runs, its slot's thread waits for it and runs its *sync calls*: the functions that it calls through
``sync_to_async()``, as the async ORM does. The task therefore has its own database connections, which are reset like
those of a sync task. Functions passed to ``asyncio.to_thread()`` run in a shared thread pool instead.

Background asyncio tasks that a job leaves behind keep running alongside later jobs, but the slot first finishes the
sync calls that were submitted before the task returned.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, cast

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, _restore_context

from django_pgqueue.execution.connections import check_no_open_transactions, close_connections

logger = logging.getLogger("django_pgqueue")

STOP_SECONDS = 1.0
# Threads for asyncio.to_thread() in addition to one per slot: a task may make several calls at once, and the call of a
# cancelled task keeps its thread. They are started on demand.
EXTRA_THREADS = 32

AsyncFunction = Callable[[], Coroutine[Any, Any, Any]]
Result = tuple[Any, BaseException | None]  # The return value and the exception.


class EventLoop:
    """An event loop and its thread, both started by the first async task."""

    def __init__(self, slots: int) -> None:
        self._max_threads = slots + EXTRA_THREADS
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._stopping = False

    def run(self, function: AsyncFunction, after_sync_call: Callable[[], None] | None = None) -> Result:
        """
        Run *function* in the loop and its sync calls in the calling thread. Return its return value and exception.
        """
        executor = _SlotThreadExecutor(self.loop(), function)
        result = executor.run(after_sync_call)
        # asgiref stores the calling loop in a thread-local. A later sync task in this thread that calls async_to_sync()
        # would use the shared loop instead of its own.
        SyncToAsync.threadlocal.__dict__.clear()
        return result

    def stop(self) -> None:
        """Stop the loop. If it is blocked for STOP_SECONDS, leave it running until the process exits."""
        if self._loop is not None and self._thread is not None:
            self._stopping = True
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(STOP_SECONDS)
            if not self._thread.is_alive():
                self._loop.close()

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop, starting it on the first call."""
        if self._loop is not None and self._thread is not None:
            return self._loop
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._loop.set_default_executor(
                    _DefaultExecutor(self._max_threads, thread_name_prefix="pgqueue-async-any")
                )
                self._thread = threading.Thread(
                    target=self._run_loop, args=(self._loop,), name="pgqueue-async", daemon=True
                )
                self._thread.start()
            return self._loop

    def _run_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        while not self._stopping:
            try:
                loop.run_forever()
            except BaseException:
                # SystemExit propagates out of the loop, while other tasks are still running in it.
                logger.debug("An exception escaped from the event loop; restarting the loop.", exc_info=True)


class _SlotThreadExecutor:
    """Runs one async function, and acts as the executor to which asgiref submits the function's sync calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop, function: AsyncFunction) -> None:
        self._loop = loop
        self._function = function
        self._sync_calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._result: Result | None = None  # Remains None if the asyncio task is cancelled before it starts.

    def _start(self) -> None:
        self._loop.create_task(self._call()).add_done_callback(self._finish)

    def _finish(self, task: object = None) -> None:
        """Make `run` return."""
        self._sync_calls.put(None)

    async def _call(self) -> None:
        # The callback is only needed if the task is cancelled before it starts. It would cost a loop iteration.
        cast("asyncio.Task[None]", asyncio.current_task()).remove_done_callback(self._finish)
        # asgiref hides a Local from other threads, such as the language that a middleware activated in the slot's.
        _restore_context(copy_context())
        context = ThreadSensitiveContext()
        try:
            async with context:
                # asgiref looks up the executor of a context here, and would otherwise start a new thread.
                SyncToAsync.context_to_thread_executor[context] = self  # type: ignore[assignment]
                try:
                    self._result = await self._function(), None
                finally:
                    del SyncToAsync.context_to_thread_executor[context]  # Otherwise asgiref would shut it down.
        except BaseException as error:
            self._result = None, error
        self._finish()

    def submit(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        """Queue *function* for the slot's thread."""
        future: Future[Any] = Future()
        self._sync_calls.put((future, partial(function, *args)))
        return future

    def run(self, after_sync_call: Callable[[], None] | None) -> Result:
        """Start the async function in the loop, and run its sync calls until it finishes."""
        self._loop.call_soon_threadsafe(self._start)
        while (sync_call := self._sync_calls.get()) is not None:
            _run_sync_call(*sync_call)
            del sync_call  # Free it before blocking on the queue.
            if after_sync_call is not None:
                after_sync_call()
        result, self._result = self._result, None
        return result or (None, asyncio.CancelledError())


def _run_sync_call(future: Future[Any], function: Callable[[], Any]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        returned = function()
    except BaseException as error:
        future.set_exception(error)
        del future  # Break the reference cycle between this frame and the traceback.
    else:
        future.set_result(returned)


class _DefaultExecutor(ThreadPoolExecutor):
    """
    The thread pool behind ``asyncio.to_thread()``.

    Each call may run in a different thread, so no connection may stay open in a thread after the call.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(_call_and_close_connections, partial(function, *args, **kwargs))


def _call_and_close_connections(function: Callable[[], Any]) -> Any:
    """Call *function*. Raise `TransactionLeftOpen` if closing the connections would roll back its writes."""
    try:
        returned = function()
        check_no_open_transactions()
        return returned
    finally:
        close_connections()
