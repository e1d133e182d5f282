"""
A child's slots: threads that each run one job at a time.

A slot takes the next waiting job, marks it as started, calls `attempt.run`, resets the thread's database connections,
and queues the job for the control loop. Async tasks run in an event loop that all slots share, while the slot's thread
waits. After an interruption the thread's state is unknown, so a new thread replaces it.

A single slot can run on the main thread, where tasks may use signals. That thread can't be replaced, so after an
interruption the slot stops and the child exits.

Avoid reference cycles that involve a job. With them, the garbage collector takes a quarter of the CPU time of short
jobs.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import cache, partial
from inspect import iscoroutinefunction
from math import inf
from queue import Empty, SimpleQueue
from typing import Any

from django_pgqueue.compat import Task
from django_pgqueue.core import clock
from django_pgqueue.core.backoff import Backoff
from django_pgqueue.core.errors import may_get_ctrl_c
from django_pgqueue.core.job_result import Progress
from django_pgqueue.core.outcomes import ClaimedJob, ErrorRecord, Failed, Released, Succeeded
from django_pgqueue.core.task_options import options_of
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution import attempt, session_pool, soft_timeouts, startup
from django_pgqueue.execution.atomic import atomically
from django_pgqueue.execution.attempt import FinishedAttempt, current
from django_pgqueue.execution.connection_limit import borrower
from django_pgqueue.execution.connections import (
    check_no_open_transactions,
    close_obsolete_connections,
    reset_connections,
    thread_wrappers,
)
from django_pgqueue.execution.early_release import releasing_connections
from django_pgqueue.execution.logs import CapturedLog
from django_pgqueue.execution.progress import store_last
from django_pgqueue.worker.ipc.claim_table import ClaimTable

from .database_faults import JobBorrower, refund_if_database_fault
from .event_loop import EventLoop
from .interruption import AsyncCall, SyncCall
from .job import InFlightJob
from .main_thread import SignalState
from .soft_timeout import SoftTimeout

logger = logging.getLogger("django_pgqueue")

_is_async = cache(iscoroutinefunction)  # Uncached, this check takes a tenth of the time of a no-op job.


@dataclass(slots=True)
class Slots:
    """
    Runs a child's jobs in *count* threads.

    Finished jobs are appended to `finished` in no particular order, and *on_finish* is called in the slot's thread
    after each. *on_deadline* is called with each deadline that is set or moved. *is_outdated* is called before a job
    in a concurrency group starts; see `attempt.Executor`. *on_progress* is called when a task sets `has_progress`.

    With *signal_state*, the only slot is the main thread, which must call `run_in_main_thread`.
    """

    count: int
    claim_table: ClaimTable
    backoff: Backoff | None
    database: str
    on_finish: Callable[[], None]
    on_deadline: Callable[[float], object] = lambda at: None
    is_outdated: Callable[[ClaimedJob, Task], bool] = lambda job, task: False
    max_connections: int | None = None
    reuses_connections: bool = True
    on_progress: Callable[[], object] = lambda: None
    captured_log_lines: int = 0
    signal_state: SignalState | None = None
    has_progress: bool = False  # A task has reported progress since the control loop last cleared this.
    finished: deque[InFlightJob] = field(default_factory=deque)
    is_suspect: bool = False  # A task was interrupted and may have left a lock held, or a slot has failed.
    _running: dict[int, InFlightJob] = field(default_factory=dict)  # By slot number.
    _waiting: SimpleQueue[InFlightJob | None] = field(default_factory=SimpleQueue)  # None stops a slot.
    _threads: dict[int, threading.Thread] = field(default_factory=dict)
    _main_slot_stopped: threading.Event = field(default_factory=threading.Event)
    event_loop: EventLoop = field(init=False)

    def __post_init__(self) -> None:
        self.event_loop = EventLoop(self.count)

    def start(self) -> None:
        session_pool.install(self.max_connections, reuse=self.reuses_connections)
        if not self.uses_main_thread:
            for number in range(1, self.count + 1):
                self._start_thread(number)

    @property
    def uses_main_thread(self) -> bool:
        return self.signal_state is not None

    def run_in_main_thread(self) -> None:
        """Run jobs until `stop` is called or `is_suspect` becomes true."""
        context = copy_context()
        context.run(may_get_ctrl_c.set, False)
        context.run(self._work, 1)
        soft_timeouts.enforce_in_this_thread(None)
        self._main_slot_stopped.set()

    def submit(self, jobs: Iterable[InFlightJob]) -> None:
        """Queue *jobs* to start in this order, each in the next free slot."""
        for job in jobs:
            self._waiting.put(job)

    @property
    def has_waiting(self) -> bool:
        """Whether any submitted job is still waiting for a slot."""
        return not self._waiting.empty()

    def withdraw_waiting(self) -> list[InFlightJob]:
        """Remove and return the jobs that are still waiting for a slot."""
        jobs: list[InFlightJob] = []
        with suppress(Empty):
            while True:
                if (job := self._waiting.get_nowait()) is not None:
                    jobs.append(job)
        return jobs

    def running(self) -> list[InFlightJob]:
        """Return the jobs that are in a slot. Safe to call from any thread."""
        return list(self._running.copy().values())

    def stop(self) -> None:
        """Stop the threads. All jobs must have finished."""
        for _ in range(self.count):
            self._waiting.put(None)
        if self.uses_main_thread:
            self._main_slot_stopped.wait()
        for number in [*self._threads]:
            thread = self._threads[number]
            while thread.is_alive():
                thread.join()
                thread = self._threads[number]  # An interruption may have replaced the thread.
        self.event_loop.stop()
        session_pool.uninstall()

    def _start_thread(self, number: int) -> None:
        # A daemon thread, so that a task that outlasts the grace period doesn't keep the process alive.
        thread = threading.Thread(target=self._work, args=(number,), name=f"pgqueue-slot-{number}", daemon=True)
        self._threads[number] = thread
        thread.start()

    def _work(self, number: int) -> None:
        soft_timeouts.enforce_in_this_thread(partial(self._call_with_soft_timeout, number))
        try:
            startup.prepare_thread()
            self._run_jobs(number)
        except BaseException:
            # The slot's job has no outcome. It is released when this child is replaced.
            self.is_suspect = True
            logger.exception("A slot has failed; its process is replaced.")
            self.on_finish()

    def _run_jobs(self, number: int) -> None:
        must_stop = False
        while not must_stop and (job := self._waiting.get()) is not None:
            self.claim_table.start(job.table_index)
            self._running[number] = job
            close_obsolete_connections()
            attempted = self._attempt(job)
            del self._running[number]
            job.deadline = inf  # The timeout doesn't apply while the outcome waits to be written.
            self.claim_table.finish(job.table_index)
            if _was_interrupted(job):
                self.is_suspect = True
                must_stop = self.uses_main_thread or self._replace_thread(number)
            job.attempted = attempted  # Set last: if the slot fails earlier, the job must count as unfinished.
            self.finished.append(job)
            self.on_finish()
            del job, attempted  # Free them before blocking on the queue.

    def _postpone(self, job: InFlightJob, seconds: float) -> None:
        if (soft_timeout := job.soft_timeout) is not None:
            soft_timeout.at += seconds
            self.on_deadline(soft_timeout.at)
        if job.deadline < inf:
            self.set_deadline(job, job.deadline + seconds)

    def set_deadline(self, job: InFlightJob, deadline: float) -> None:
        """Schedule the task of *job* to be interrupted at the monotonic time *deadline*."""
        job.deadline = deadline
        self.claim_table.set_deadline(job.table_index, deadline)
        self.on_deadline(deadline)

    def _call_with_soft_timeout(
        self, number: int, function: Callable[[], Any], seconds: float, exception_class: type[BaseException]
    ) -> Any:
        job = self._running.get(number)
        if job is None or not isinstance(job.code, SyncCall) or not job.code.is_in_user_code:
            raise RuntimeError(
                "Only a synchronous task can use a soft timeout. In an async task, use asyncio.timeout()."
            )
        if job.soft_timeout is not None:
            raise RuntimeError("Soft timeouts cannot be nested.")
        try:
            job.soft_timeout = SoftTimeout(job.code, seconds, exception_class)
            self.on_deadline(job.soft_timeout.at)
            return job.soft_timeout.run(function)
        finally:
            job.soft_timeout = None

    def _replace_thread(self, number: int) -> bool:
        """Start a new thread for slot *number*. Return ``False`` if that fails and the current thread must continue."""
        try:
            self._start_thread(number)
        except RuntimeError as error:  # Too many threads, or out of memory.
            logger.warning("Could not replace the thread of an interrupted task; reusing it: %s.", error)
            self._threads[number] = threading.current_thread()
            return False
        return True

    def _attempt(self, job: InFlightJob) -> FinishedAttempt:
        """Run one attempt of *job*, then reset the thread's database connections."""
        job_borrower = JobBorrower(job, self._postpone)
        try:
            if job.is_lost:
                return FinishedAttempt(job.row, Released(job.claim), None, None, 0.0)
            attempted = startup.run_isolated(self._run_attempt, job, job_borrower)
            return (
                attempted
                if _was_interrupted(job)
                else refund_if_database_fault(job, attempted, self.database, self.backoff)
            )
        except BaseException as error:  # The slot must survive any error.
            return _fail_after_slot_error(job, error)
        finally:
            reset_connections(reuse=not _was_interrupted(job))
            job_borrower.end()
            startup.close_caches()

    def _run_attempt(self, job: InFlightJob, job_borrower: JobBorrower) -> FinishedAttempt:
        borrower.set(job_borrower)
        try:
            if not self.captured_log_lines:
                return attempt.run(job.row, self.backoff, job.earlier, _SlotExecutor(self, job))
            log = CapturedLog(self.captured_log_lines)
            with log.capturing():
                return attempt.run(job.row, self.backoff, job.earlier, _SlotExecutor(self, job, log))
        finally:
            if self.signal_state is not None:
                self.signal_state.restore()


class _SlotExecutor(attempt.Executor):
    """Calls the task of *job* so that it can be interrupted and has its database connections to itself."""

    __slots__ = ("_atomic_database", "_job", "_log", "_slots")
    finalizes = True

    def __init__(self, slots: Slots, job: InFlightJob, log: CapturedLog | None = None) -> None:
        self._slots = slots
        self._log = log
        self._job = job
        self._atomic_database: str | None = None

    def call(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        call = self._call_async if _is_async(task.func) else self._call_sync
        return call(task, args, kwargs)

    def check_transactions(self) -> None:
        check_no_open_transactions(self._atomic_database)

    def _call_sync(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        code = SyncCall()
        current.get().call_and_finalize = code.call_and_finalize
        self._make_interruptible(code, task)
        # Not task.call(), because an interruption could arrive there after the function has returned.
        return code.run(partial(task.func, **kwargs) if kwargs else task.func, args)

    def _call_async(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        code = AsyncCall(self._slots.event_loop.loop(), thread_wrappers())

        def start() -> Coroutine[Any, Any, Any]:  # Runs in the event loop, so the timeout starts when the task does.
            self._make_interruptible(code, task)
            return code.run(task.func(*args, **kwargs))

        with releasing_connections() if options_of(task).release_connections else nullcontext() as release:
            returned, error = self._slots.event_loop.run(start, release)
        if error is None:
            return returned
        try:
            raise error
        finally:
            del error  # Break the reference cycle between this frame and the traceback.

    @property
    def database(self) -> str:  # type: ignore[override]
        return self._slots.database

    def atomically(self, perform: Callable[[], Succeeded]) -> Succeeded:
        def before_finalize() -> None:
            self._job.is_finalizing = True
            if (progress := self._job.progress) is not None:
                store_last(self._slots.database, self._job.claim, progress)

        self._atomic_database = self._slots.database
        return atomically(self._slots.database, self._job.claim, perform, before_finalize)

    def report_progress(self, progress: Progress) -> None:
        if self._job.attempted is not None:  # A thread that outlives the task must not keep delaying its outcome.
            return
        self._job.progress = progress
        if not self._slots.has_progress:
            self._slots.has_progress = True
            self._slots.on_progress()

    def captured_log(self) -> str:
        return "" if self._log is None else self._log.text()

    def is_outdated(self, task: Task) -> bool:
        return self._slots.is_outdated(self._job.row, task)

    def is_lost(self) -> bool:
        """Return whether the claim is lost, or may be because its lease has not been renewed in time."""
        job, vitals = self._job, self._slots.claim_table.vitals()
        return job.is_lost or clock.now() > max(job.lease_expires_at, vitals.leased_until)

    def reason(self) -> type[Interruption] | None:
        return None if self._job.code is None else self._job.code.reason

    def _make_interruptible(self, code: SyncCall | AsyncCall, task: Task) -> None:
        """Expose *code* to the interrupter and start the timeout, just before *task* is called."""
        job = self._job
        job.polls_cancelled = task.takes_context and options_of(task).polls_cancelled
        job.code = code
        if (timeout := options_of(task).timeout) is not None:
            self._slots.set_deadline(job, clock.now() + timeout)


def _fail_after_slot_error(job: InFlightJob, error: BaseException) -> FinishedAttempt:
    logger.exception("Unexpected error in the slot running job %s.", job.row.id)
    return FinishedAttempt(job.row, Failed(job.claim, ErrorRecord.of(error)), None, error, 0.0)


def _was_interrupted(job: InFlightJob) -> bool:
    """Return whether the slot's thread was interrupted. Cancelling an async task doesn't affect the thread."""
    return isinstance(job.code, SyncCall) and job.code.was_interrupted
