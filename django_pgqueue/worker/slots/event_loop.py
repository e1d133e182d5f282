"""
The event loop that runs all async tasks of a child, in its own thread.

Functions passed to ``asyncio.to_thread()`` run in a thread pool of the loop. For ``sync_to_async()``, see `sync_calls`.
Background asyncio tasks that a job leaves behind keep running alongside later jobs.
"""

import asyncio
import logging
import socket
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any

from django_pgqueue.execution.connections import check_no_open_transactions, close_connections

from .threads import ThreadPool, Turns

logger = logging.getLogger("django_pgqueue")

STOP_SECONDS = 1.0
# Threads for asyncio.to_thread() in addition to one per slot: a task may make several calls at once, and the call of a
# cancelled task keeps its thread. They are started on demand.
EXTRA_THREADS = 32
LOOKUP_THREADS = 16
# If thousands of tasks started at once, each of their steps would wait for a step of all the others, and they would all
# time out. At this rate, a busy loop serves the tasks that have started, and the others' timeouts haven't begun.
STARTS_PER_ITERATION = 8


class EventLoop:
    """An event loop and its thread, both started by the first async task. *on_error* is called if a callback raises."""

    def __init__(self, slots: int, on_error: Callable[[], None]) -> None:
        self.thread_id: int | None = None  # Set once the loop has been started.
        self._max_threads = slots + EXTRA_THREADS
        self._on_error = on_error
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._stopping = False
        self._context = Context()  # For the worker's callbacks, which must not keep a job's context alive.
        self._calls: deque[Callable[[], None]] = deque()
        self._is_woken = False
        self._starting: deque[tuple[Callable[[], Awaitable[None]], Context, Callable[[], None]]] = deque()
        self._on_done: dict[asyncio.Task[None], Callable[[], None]] = {}  # asyncio refers to tasks only weakly.

    def call_soon(self, function: Callable[..., None], *args: Any) -> None:
        """Call *function* in the loop. Safe to call from any thread."""
        loop = self.loop()
        self._calls.append(partial(function, *args))
        if not self._is_woken:  # Waking the loop hands over the GIL, and a busy loop keeps it for milliseconds.
            self._is_woken = True
            loop.call_soon_threadsafe(self._run_calls, context=self._context)

    def start_task(
        self, function: Callable[[], Awaitable[None]], context: Context, on_done: Callable[[], None]
    ) -> None:
        """Await *function* in *context*, then call *on_done*, even if it is cancelled first. Call this in the loop."""
        if not self._starting:
            self.loop().call_soon(self._call, self._start_tasks, context=self._context)
        self._starting.append((function, context, on_done))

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
        if self._loop is not None:
            return self._loop
        with self._lock:
            if self._loop is None:
                loop = asyncio.new_event_loop()
                loop.set_default_executor(_DefaultExecutor(self._max_threads, self._on_error))
                self._thread = threading.Thread(target=self._run_loop, args=(loop,), name="pgqueue-async", daemon=True)
                Context().run(self._thread.start)
                self._loop, self.thread_id = loop, self._thread.ident
            return self._loop

    def try_to_start(self) -> bool:
        """Return whether the loop is running. The process may be out of threads or file descriptors."""
        try:
            self.loop()
        except (OSError, RuntimeError):
            return False
        return True

    def _run_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        while not self._stopping:
            try:
                loop.run_forever()
            except BaseException:
                # SystemExit propagates out of the loop, while other tasks are still running in it.
                logger.debug("An exception escaped from the event loop; restarting the loop.", exc_info=True)

    def _run_calls(self) -> None:
        self._is_woken = False
        for _ in range(len(self._calls)):
            self._call(self._calls.popleft())

    def _start_tasks(self) -> None:
        for _ in range(min(len(self._starting), STARTS_PER_ITERATION)):
            function, context, on_done = self._starting.popleft()
            # Not create_task(), because a task factory may be eager, or ignore the context.
            task = asyncio.Task(self._await(function), context=context)
            self._on_done[task] = on_done
            task.add_done_callback(self._task_done, context=self._context)
        if self._starting:
            self.loop().call_soon(self._call, self._start_tasks, context=self._context)

    async def _await(self, function: Callable[[], Awaitable[None]]) -> None:
        # The callback would run an iteration later, and by then another task may be blocking the loop.
        task: Any = asyncio.current_task()
        task.remove_done_callback(self._task_done)
        try:
            await function()
        finally:
            self._context.run(self._task_done, task)

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._call(self._on_done.pop(task))

    def _call(self, function: Callable[..., None], *args: Any) -> None:
        try:
            function(*args)
        except BaseException:
            self._on_error()


class _DefaultExecutor(ThreadPoolExecutor):
    """
    The thread pool behind ``asyncio.to_thread()``.

    Each call may run in a different thread, so no connection may stay open in a thread after the call. The loop
    also looks up host names here, for every request of a task. Those calls take turns.
    """

    def __init__(self, max_threads: int, on_error: Callable[[], None]) -> None:
        super().__init__(max_threads, thread_name_prefix="pgqueue-async-any")
        self._lookup_threads = ThreadPool("pgqueue-async-lookup", on_error)
        self._lookups = Turns(self._lookup_threads, LOOKUP_THREADS)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._lookups.stop()
        self._lookup_threads.stop(wait=wait)
        super().shutdown(wait, cancel_futures=cancel_futures)

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if function is socket.getaddrinfo:
            return self._lookups.submit(partial(function, *args, **kwargs))
        return super().submit(_call_and_close_connections, partial(function, *args, **kwargs))


def _call_and_close_connections(function: Callable[[], Any]) -> Any:
    """Call *function*. Raise `TransactionLeftOpen` if closing the connections would roll back its writes."""
    try:
        returned = function()
        check_no_open_transactions()
        return returned
    finally:
        close_connections()
