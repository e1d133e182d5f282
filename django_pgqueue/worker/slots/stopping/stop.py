"""
Stop one attempt: its task, the calls that it has in other threads, and their queries and programs.

Two rules decide the order of the steps:

- A query or a program is ended only after the code that waits for it is sure to get the interruption instead of a
  failure. Otherwise it runs until the child exits.
- What the task starts after an interruption counts as cleanup, and is left alone until the next one.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from enum import Enum, auto
from math import inf
from typing import Any

from django_pgqueue.core import clock
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution.current import ResourceOwner
from django_pgqueue.execution.thread_holds import holding
from django_pgqueue.worker.slots.interruption import AsyncTaskCall, SyncTaskCall

from .calls import OffloadedCall, WorkerCall, is_in_query
from .foreign_calls import ForeignCall, Work, awaited_by, find_calls, foreign_threads, work_of
from .nested_loop import NestedLoop
from .programs import Process, Programs, reads_from
from .soft_timeout import patch_connection_wait

POLL_SECONDS = 0.2
SHORT_WAIT_SECONDS = 0.5  # A query or program that a running call starts after the interruption gets this long.


class State(Enum):
    REQUESTED = auto()  # The task can't be interrupted yet, for example because it is recording an effect.
    INTERRUPTING = auto()  # The attempt must not end, because not all of its calls and programs are known.
    CLEANING_UP = auto()  # The task has been interrupted. The attempt ends when its calls and programs have.


class AttemptStop:
    """
    Stops the attempt that owns *resources*, for *reason*. The interrupter calls `interrupt`, and then `poll`.

    *worker_calls* are the attempt's unfinished calls, which *resources* keeps up to date.
    """

    def __init__(
        self,
        resources: ResourceOwner,
        task_call: SyncTaskCall | AsyncTaskCall,
        reason: type[Interruption],
        worker_calls: dict[Future[Any], WorkerCall],
        programs: Programs,
    ) -> None:
        self.task_call = task_call
        self._resources = resources
        self._reason = reason
        self._state = State.REQUESTED
        self._interrupted_at = 0.0
        self._worker_calls = worker_calls
        self._foreign_calls: list[ForeignCall] = []
        self._nested_loop: NestedLoop | None = None  # Until the sync task that runs it is interrupted.
        self._nested_call: ForeignCall | None = None  # In the task's own thread, for ``async_to_sync()``.
        self._programs = programs

    # ---- in the interrupter

    def interrupt(self) -> None:
        """Interrupt the task, and stop what it has started so far."""
        next_state, self._state = self._state, State.INTERRUPTING
        try:
            earlier_calls = self._worker_calls.copy()  # First, so that the task's cleanup is not among them.
            if self._interrupt_task():
                next_state = State.CLEANING_UP
            if next_state is State.CLEANING_UP:
                self._interrupted_at = clock.now()
                _make_due(earlier_calls)
                self._stop_due_calls()
        finally:
            self._state = next_state

    def poll(self) -> None:
        """Stop the queries and programs that the interrupted code has begun to wait for since."""
        if self._state is State.REQUESTED:
            self.interrupt()
            return
        task_call = self.task_call
        if isinstance(task_call, SyncTaskCall) and task_call.is_in_user_code:
            self._poll_sync_task(task_call)
        # A coroutine can make more calls before its cancellation reaches it.
        _make_due({future: call for future, call in self._worker_calls.copy().items() if not call.is_cleanup})
        for call in self._foreign_calls:
            call.fail_if_lost(self._reason)
        self._stop_due_calls()

    def _interrupt_task(self) -> bool:
        task_call = self.task_call
        if not task_call.is_in_user_code:
            return False
        if isinstance(task_call, AsyncTaskCall):
            self._find_foreign_calls()
            return task_call.interrupt(self._reason)
        # Look first, because the task's cleanup may kill the parent of other processes.
        self._programs.note_started_by(task_call.thread)
        self._find_foreign_calls()
        nested_loop = NestedLoop.of(task_call)
        if nested_loop is None or task_call.reason is not None:
            return self._interrupt_thread(task_call)
        if not task_call.announce(self._reason):
            return False
        work = work_of(task_call.thread)
        self._nested_loop = nested_loop
        nested_loop.cancel()
        if work is not None:
            self._nested_call = self._add_foreign_call(task_call.thread, work)
            nested_loop.wait_until_cancelled()
        return True

    def _interrupt_thread(self, task_call: SyncTaskCall) -> bool:
        awaited = self._programs.awaited_by(task_call.thread)
        patch_connection_wait()
        was_sent = task_call.interrupt(self._reason)
        if was_sent and awaited:
            self._end_programs(awaited)
        return was_sent

    def _poll_sync_task(self, task_call: SyncTaskCall) -> None:
        loop, call = self._nested_loop, self._nested_call
        if loop is not None and not loop.is_cleaning_up:
            self._find_foreign_calls()
            self._interrupt_thread(task_call)
            self._nested_loop = None
            loop.release()
        elif call is not None and call.thread is not None and not call.was_interrupted:
            # It waits for neither a query nor a program, but the task's own thread can be interrupted anywhere.
            if not call.was_waiting and self._interrupt_thread(task_call):
                call.begin_cleanup()
        elif task_call.was_sent_exception and not self._programs.are_running:
            # Leaving a ``with Popen()`` block waits for the program. One that the cleanup has started may finish.
            awaited = self._programs.awaited_by(task_call.thread, only_noted=True)
            if awaited:
                self._end_programs(awaited)

    def _find_foreign_calls(self) -> None:
        awaited: set[object] = set()
        if isinstance(self.task_call, SyncTaskCall):
            loops = self.task_call.loops()
            if nested_loop := NestedLoop.of(self.task_call):
                loops.append(nested_loop.loop)
            awaited.update(awaited_by(self.task_call.thread, loops))
        for thread, work in find_calls(self._resources, awaited):
            self._add_foreign_call(thread, work)

    def _add_foreign_call(self, thread: threading.Thread, work: Work) -> ForeignCall:
        call = next((each for each in self._foreign_calls if each.thread is thread), None)
        if call is None:
            call = ForeignCall(thread, work)
            self._foreign_calls.append(call)
        return call

    def _stop_due_calls(self) -> None:
        for call in self.calls():
            thread = call.thread
            if thread is not None and call.is_due:
                with holding(thread):
                    if call.is_due:
                        self._stop_call(call, thread)
        self._programs.send_signals()

    def _stop_call(self, call: OffloadedCall, thread: threading.Thread) -> None:
        has_query = is_in_query(thread)
        awaited = set() if has_query else self._programs.awaited_by(thread)
        was_waiting, call.was_waiting = call.was_waiting, has_query or bool(awaited)
        if not call.was_waiting:  # Look less and less often, because a call may hang for the whole grace period.
            call.stop_at = clock.now() + (clock.now() - self._interrupted_at) / 4
        elif not was_waiting:  # The call may have reached its own cleanup, so let a short wait finish.
            call.stop_at = clock.now() + SHORT_WAIT_SECONDS
        elif has_query:
            self.task_call.cut_off()
            call.stop_at = clock.now() + SHORT_WAIT_SECONDS  # In case the statement completes first.
            call.cancel_query(thread, self._reason)
        elif call.send(thread, self._reason):
            self._end_programs(awaited)

    def _end_programs(self, processes: set[Process]) -> None:
        """End *processes*. A thread that is reading their output must not take the end for the real one either."""
        self.task_call.cut_off()
        for thread in foreign_threads():
            work = work_of(thread)
            if reads_from(thread, processes):
                call = self._add_foreign_call(thread, work)
                if not call.is_cleaning_up:
                    with holding(thread):
                        call.send(thread, self._reason)
        self._programs.add(processes)

    def calls(self) -> list[OffloadedCall]:
        return [*self._worker_calls.copy().values(), *self._foreign_calls]

    # ---- in the attempt's threads

    def raise_here(self) -> None:
        """Raise the interruption in the calling thread, unless its call has had it and is cleaning up."""
        call = next((each for each in self.calls() if each.thread is threading.current_thread()), None)
        if call is None:
            raise self._reason
        if not call.is_cleaning_up:
            call.raise_here(self._reason)

    @property
    def must_wait(self) -> bool:
        """Whether `wait` may block."""
        return self._has_running_calls or self._programs.are_running

    @property
    def _has_running_calls(self) -> bool:
        if self._state is State.INTERRUPTING and isinstance(self.task_call, SyncTaskCall):
            return True
        if self.task_call.reason is None:  # The task returned first, so its calls are ordinary leftovers.
            return False
        return bool(self._worker_calls) or any(each.must_be_waited_for for each in self._foreign_calls)

    def wait(self) -> None:
        """After the task has ended, wait for the rest. If that outlasts the grace period, the child is replaced."""
        self._wait_while(lambda: self._has_running_calls)
        self._programs.add_abandoned()
        self._wait_while(lambda: self._programs.are_running)
        self._programs.close()

    def _wait_while(self, condition: Callable[[], bool]) -> None:
        while condition():
            self._programs.send_signals()
            time.sleep(POLL_SECONDS / 4)

    # ---- when the child exits

    def spared_programs(self) -> set[Process]:
        """Return the programs that `wait` has left running, because other jobs may be sharing them."""
        return self._programs.spared()

    def remaining_programs(self) -> set[Process]:
        """Return all programs of an attempt that has not stopped. No job can be sharing them any more."""
        threads = set()
        if self.task_call.is_in_user_code:
            self._find_foreign_calls()
            threads.add(self.task_call.thread)
        threads.update(call.thread for call in self.calls())
        return self._programs.remaining([each for each in threads if each is not None])


def awaited_in_foreign_threads(since: float) -> set[Process]:
    """Return the programs, started after the monotonic time *since*, for which the project's threads are waiting."""
    programs = Programs(since, on_end=lambda: None)
    return {process for thread in foreign_threads() for process in programs.awaited_by(thread)}


def _make_due(calls: dict[Future[Any], WorkerCall]) -> None:
    """Cancel those of *calls* that are queued, and have the running ones stopped."""
    for future, call in calls.items():
        if not call.is_record and not future.cancel() and call.stop_at == inf:
            call.stop_at = 0.0
