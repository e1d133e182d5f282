"""
The owner of an attempt's threads, sessions and subprocesses.

Every attempt has one `AttemptResources`, which its code finds through a context variable in any thread or event loop.
Calls that asyncio and asgiref move to another thread pass through it. `AttemptResources.interrupt` therefore reaches
all of the attempt's work, and `AttemptResources.end` is the one place where the attempt gives everything up.

*Leftovers* are the asyncio tasks and calls that outlive their attempt. They keep running, because a client that jobs
share may have started them. They keep their owner too, so their connections count toward the limit and are returned.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any
from weakref import WeakSet

from django.db.backends.base.base import BaseDatabaseWrapper

from django_pgqueue.core import clock
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution import session_pool, startup
from django_pgqueue.execution.connection_limit import Permit
from django_pgqueue.execution.connections import check_no_open_transactions, reset_connections
from django_pgqueue.execution.query_cancel import delaying_cancellation_error

from .interruption import REPEAT_SECONDS, CancellableCall, InterruptibleCall, cancel_statements
from .stopping.foreign_calls import ForeignCall, find_calls
from .stopping.programs import Programs
from .sync_calls import LeftoverCalls, SyncCalls, Threads
from .threads import PoolThread

POLL_SECONDS = 0.2  # While an interrupted attempt is stopping.


@dataclass(slots=True, eq=False)
class _Call:
    """A function that a task has passed to another *thread*. Its query or program is stopped at *stop_at*."""

    thread: threading.Thread | None = None
    stop_at: float = inf

    def run(self, function: Callable[[], Any]) -> Any:
        self.thread = threading.current_thread()
        try:
            return function()
        finally:
            self.thread = None


class AttemptResources:
    """What one attempt is using. Set *code* when its task is called."""

    # These defaults keep a job that uses none of this cheap.
    call: InterruptibleCall | CancellableCall | None = None
    sync_calls: SyncCalls | None = None  # Where ``sync_to_async()`` runs.
    has_leftovers = False
    stop_by = inf  # The monotonic end of the grace period, once the child is stopping.
    _is_over = False
    _is_interrupting = False  # A sync task can end before the programs of its other threads have been found.
    _interruption: tuple[InterruptibleCall | CancellableCall, type[Interruption], float] | None = (
        None  # The last, with its time.
    )
    _programs: Programs | None = None
    _leftover_calls: LeftoverCalls | None = None
    _foreign_calls: Sequence[ForeignCall] = ()  # Known only after an interruption.
    _tasks: WeakSet[asyncio.Task[Any]] | None = None

    def __init__(self, threads: Threads) -> None:
        self.permits: list[Permit] = []
        self._threads = threads
        self._started_at = time.monotonic()
        self._lock = threading.RLock()  # No call may be queued behind the last step of `sync_calls`.
        self._calls: dict[Future[Any], _Call] = {}  # Those of the task. Middleware is never interrupted.
        self._connections: dict[BaseDatabaseWrapper, tuple[Any, threading.Thread]] = {}

    # ---- acquiring

    def use_sync_calls(self, calls: SyncCalls | None) -> None:
        """Make *calls* serve an async task from now on, or stop using them because the task has returned."""
        with self._lock:
            self.sync_calls = calls

    def submit_sync_call(self, function: Callable[[], Any]) -> Future[Any]:
        """Run *function* for ``sync_to_async()``."""
        if (code := self.call) is None or not code.is_in_user_code:
            return self._queue_sync_call(function)
        submit = partial(self._track, self._queue_sync_call, function)
        if isinstance(code, InterruptibleCall):  # An interruption must not leave the locks of the thread pool held.
            return code.call_and_finalize(bool, lambda _, error: _unless(error, submit))
        return submit()

    def _queue_sync_call(self, function: Callable[[], Any]) -> Future[Any]:
        with self._lock:
            if self.sync_calls is None and isinstance(self.call, InterruptibleCall):
                self.sync_calls = SyncCalls(self._threads)
            if self.sync_calls is not None:
                return self.sync_calls.submit(function)
            self._leftover_calls = self._leftover_calls or LeftoverCalls(self._threads, releases=True)
            return self._leftover_calls.submit(function)

    def submit_parallel_call(self, function: Callable[[], Any]) -> Future[Any]:
        """Run *function* for ``asyncio.to_thread()``."""
        code, submit = self.call, self._threads.parallel_calls.submit
        return self._track(submit, function) if code is not None and code.is_in_user_code else submit(function)

    def _track(self, submit: Callable[[Callable[[], Any]], Future[Any]], function: Callable[[], Any]) -> Future[Any]:
        call = _Call()
        self._calls[future := submit(partial(call.run, function))] = call
        future.add_done_callback(self._calls.pop)
        return future

    def add_task(self, task: asyncio.Task[Any]) -> None:
        with self._lock:
            self._tasks = self._tasks or WeakSet()
            self._tasks.add(task)

    def owns(self, task: asyncio.Task[Any]) -> bool:
        return (isinstance(code := self.call, CancellableCall) and code.task is task) or task in (self._tasks or ())

    def add_connection(self, wrapper: BaseDatabaseWrapper) -> None:
        """Record that *wrapper* has connected in the calling thread. Later, it may hold another job's connection."""
        thread = threading.current_thread()
        if not self._is_over and not (isinstance(code := self.call, InterruptibleCall) and code.thread is thread):
            with self._lock:
                still_open = {each: pair for each, pair in self._connections.items() if not pair[0].closed}
                self._connections = still_open | {wrapper: (wrapper.connection, thread)}

    @property
    def has_thread(self) -> bool:
        calls = self.sync_calls
        return calls is not None and calls.has_thread

    @property
    def has_ended(self) -> bool:
        """Whether the calling thread is outside the connection limit. Only the worker's threads return permits."""
        return self._is_over and not isinstance(threading.current_thread(), PoolThread)

    # ---- interrupting

    def interrupt(self, reason: type[Interruption]) -> None:
        """Interrupt the task, and stop what it is waiting for. Then call `keep_stopping` until the attempt ends."""
        if (code := self.call) is None:
            return
        self._programs = programs = self._programs or Programs(self._started_at)
        self._interruption = code, reason, clock.now()
        # Look first. The task's cleanup may kill the parent of other processes, and make calls that must succeed.
        calls, was_in_user_code = self._calls.copy(), code.is_in_user_code
        if isinstance(code, InterruptibleCall) and was_in_user_code:
            programs.note_started_by(code.thread)
            programs.add_awaited_by(code.thread)
        if was_in_user_code:
            self._foreign_calls = [*self._foreign_calls, *find_calls(self, code)]
        self._is_interrupting = isinstance(code, InterruptibleCall)
        try:
            code.interrupt(reason)
            self._mark(calls)
            if was_in_user_code:
                self._cancel_statements(_is_foreign)
            self._stop_calls(programs, POLL_SECONDS)
        finally:
            self._is_interrupting = False

    def keep_stopping(self) -> None:
        """Stop the queries and programs that the interrupted attempt has begun to wait for since."""
        if self._interruption is None or self._programs is None:
            return
        code, reason, at = self._interruption
        if not code.is_in_user_code:
            self._mark(self._calls.copy())
        elif isinstance(code, InterruptibleCall) and code.reason is None:  # It could not be interrupted at that moment.
            self.interrupt(reason)
        elif isinstance(code, InterruptibleCall):
            self._programs.add_awaited_by(code.thread, only_noted=True)
        self._stop_calls(self._programs, (clock.now() - at) / 4)

    def _mark(self, calls: dict[Future[Any], _Call]) -> None:
        for future, call in calls.items():
            if not future.cancel() and call.stop_at == inf:
                call.stop_at = 0.0

    def _stop_calls(self, programs: Programs, retry_seconds: float) -> None:
        """A call that has been stopped gets as much time for its cleanup as a task does."""
        for call in self._all_calls():
            if call.stop_at <= clock.now() and (thread := call.thread) is not None:
                is_stopped = self._cancel_statements({thread}.__contains__) or programs.add_awaited_by(thread)
                call.stop_at = clock.now() + (REPEAT_SECONDS if is_stopped else retry_seconds)
        programs.end()

    def _all_calls(self) -> list[_Call | ForeignCall]:
        return [*self._calls.copy().values(), *self._foreign_calls]

    def _cancel_statements(self, is_in: Callable[[threading.Thread], bool]) -> bool:
        opened = [(each, raw, thread) for each, (raw, thread) in self._connections.items() if is_in(thread)]
        with delaying_cancellation_error(*{thread.ident or 0 for _each, _raw, thread in opened}):
            return cancel_statements((each, raw) for each, raw, _thread in opened)

    def kill_programs(self) -> None:
        """Kill the programs of an interrupted attempt that has not stopped, because the child is exiting."""
        if self._programs is None:
            return
        calls = self._all_calls()
        if (code := self.call) is not None and code.is_in_user_code:
            calls += [_Call(code.thread), *find_calls(self, code)]
        for thread in {each.thread for each in calls}:
            if thread is not None:
                self._programs.note_started_by(thread)  # It may wait for them in ``select()`` or in an event loop.
                self._programs.add_awaited_by(thread)
        self._programs.add_noted()
        self._programs.end(at_once=True)

    # ---- giving up

    def check_transactions(self) -> None:
        """Raise `TransactionLeftOpen` if a sync task has left writes uncommitted in the thread of its sync calls."""
        if self.sync_calls is not None and not self._calls:
            self.sync_calls.submit(check_no_open_transactions).result()

    @property
    def must_wait(self) -> bool:
        """Whether the task was interrupted, and its calls or programs are still running."""
        if self._interruption is None or self._programs is None or self._interruption[0].reason is None:
            return False
        is_pending = self._is_interrupting or self._programs or self._calls
        return bool(is_pending) or any(each.is_running_in_pool for each in self._foreign_calls)

    def end(self, *, has_thread: bool, is_thread_clean: bool) -> None:
        """Give up everything. This needs the attempt's thread if it has one, and any thread if it `must_wait`."""
        if has_thread:  # First, because a call may be waiting for a lock that one of these sessions holds.
            reset_connections(reuse=is_thread_clean)
        if self._programs is not None:
            self._programs.add_abandoned()
            while self.must_wait:  # If this outlasts the grace period, the supervisor replaces the child.
                self._programs.end()
                time.sleep(POLL_SECONDS / 4)
        with self._lock:
            calls, self.sync_calls, self.call = self.sync_calls, None, None
            self._is_over, self._connections, self._foreign_calls = True, {}, ()
            self.has_leftovers = bool(self._calls or (self._tasks and not all(each.done() for each in self._tasks)))
        if calls is not None:
            calls.close(wait=not self._calls)
        for permit in self.permits.copy():
            if permit.thread is threading.current_thread() or not isinstance(permit.thread, PoolThread):
                session_pool.limit().revoke(permit)
        if not self.has_leftovers:
            startup.close_caches()
        elif has_thread:  # The leftovers keep the attempt's cache clients.
            startup.Environment.renew_in_thread()


def _is_foreign(thread: threading.Thread) -> bool:
    return not (isinstance(thread, PoolThread) or thread is threading.main_thread())


def _unless(error: BaseException | None, function: Callable[[], Any]) -> Any:
    if error is not None:
        raise error
    return function()
