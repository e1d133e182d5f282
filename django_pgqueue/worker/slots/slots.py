"""
The slots of a child: each runs one job at a time.

A slot is a thread. It takes the next waiting job, marks it as started, makes one attempt, cleans up the thread's
database connections, and puts the job where the control loop finds it. An async task runs in the event loop that all
slots share, and the slot's thread waits for it. After an interruption another thread takes
the place of the slot's, because nobody knows in what state the task has left it.

Nothing here may form a reference cycle around a job. With cycles, the garbage collector took a quarter of the CPU time
of short jobs.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import cache, partial
from inspect import iscoroutinefunction
from math import inf
from queue import Empty, SimpleQueue
from typing import Any

from django_pgqueue.core.backoff import Backoff
from django_pgqueue.core.outcomes import ClaimedJob, ErrorRecord, Failed, Released, Succeeded
from django_pgqueue.execution import attempt, session_pool
from django_pgqueue.execution.atomic import atomically
from django_pgqueue.execution.attempt import FinishedAttempt, current
from django_pgqueue.execution.connection_limit import borrower
from django_pgqueue.execution.connections import (
    check_no_open_transactions,
    close_obsolete_connections,
    reset_connections,
    thread_wrappers,
)
from django_pgqueue.worker.ipc.claim_table import ClaimTable

from ...compat import Task
from ...exceptions import Interruption
from .database_faults import JobBorrower, refund_if_due
from .event_loop import EventLoop
from .interruption import AsyncCall, SyncCall
from .job import InFlightJob

logger = logging.getLogger("django_pgqueue")

_is_async = cache(iscoroutinefunction)  # Uncached, this check takes a tenth of the time of a no-op job.


@dataclass(slots=True)
class Slots:
    """
    *count* slots for the jobs of one child.

    Jobs that have ended are added to `finished`, in no particular order. After each, *on_finish* is called in the
    slot's thread. *on_deadline* is called when a task that has a timeout begins.
    *is_outdated* is asked before a job with keys starts; see `attempt.Executor`.
    """

    count: int
    claim_table: ClaimTable
    backoff: Backoff | None
    database: str
    on_finish: Callable[[], None]
    on_deadline: Callable[[], object] = lambda: None
    is_outdated: Callable[[ClaimedJob, Task], bool] = lambda job, task: False
    max_connections: int | None = None
    reuses_connections: bool = True
    finished: deque[InFlightJob] = field(default_factory=deque)
    is_suspect: bool = False  # a task was interrupted and may have left a lock behind, or a slot has failed
    _running: dict[int, InFlightJob] = field(default_factory=dict)  # by the slot's number
    _waiting: SimpleQueue[InFlightJob | None] = field(default_factory=SimpleQueue)  # None ends the slot that takes it
    _threads: dict[int, threading.Thread] = field(default_factory=dict)
    event_loop: EventLoop = field(init=False)

    def __post_init__(self) -> None:
        self.event_loop = EventLoop(self.count)

    def start(self) -> None:
        session_pool.keep(self.max_connections, reuse=self.reuses_connections)
        for number in range(1, self.count + 1):
            self._start(number)

    def submit(self, jobs: Iterable[InFlightJob]) -> None:
        """Have *jobs* run in this order, each by the next slot that is free."""
        for job in jobs:
            self._waiting.put(job)

    @property
    def has_waiting(self) -> bool:
        """Whether there are jobs that no slot has taken."""
        return not self._waiting.empty()

    def withdraw_waiting(self) -> list[InFlightJob]:
        """Remove and return the jobs that no slot has taken."""
        jobs: list[InFlightJob] = []
        with suppress(Empty):
            while True:
                if (job := self._waiting.get_nowait()) is not None:
                    jobs.append(job)
        return jobs

    def running(self) -> list[InFlightJob]:
        """Return the jobs that slots have taken and not finished. From any thread."""
        return list(self._running.copy().values())

    def stop(self) -> None:
        """End the threads. Every job must have finished."""
        for _ in range(self.count):
            self._waiting.put(None)
        for number in range(1, self.count + 1):
            thread = self._threads[number]
            while thread.is_alive():
                thread.join()
                thread = self._threads[number]  # after an interruption this is another
        self.event_loop.stop()
        session_pool.keep_none()

    def _start(self, number: int) -> None:
        # A daemon, so that a task which outlasts the grace period does not keep the process alive.
        thread = threading.Thread(target=self._work, args=(number,), name=f"pgqueue-slot-{number}", daemon=True)
        self._threads[number] = thread
        thread.start()

    def _work(self, number: int) -> None:
        try:
            self._run_jobs(number)
        except BaseException:
            # The job in this slot has no ending, and goes back when another child takes over.
            self.is_suspect = True
            logger.exception("A slot has failed; its process is replaced.")
            self.on_finish()

    def _run_jobs(self, number: int) -> None:
        is_replaced = False
        while not is_replaced and (job := self._waiting.get()) is not None:
            self.claim_table.start(job.table_index)
            self._running[number] = job
            close_obsolete_connections()
            attempted = self._attempt(job)
            del self._running[number]
            job.deadline = inf  # The timeout doesn't apply while the outcome waits to be written.
            self.claim_table.finish(job.table_index)
            if _was_interrupted(job):
                self.is_suspect = True
                is_replaced = self._replace(number)
            job.attempted = attempted  # Set last: if the slot fails earlier, the job must count as unfinished.
            self.finished.append(job)
            self.on_finish()
            del job, attempted  # Free them before blocking on the queue.

    def _postpone(self, job: InFlightJob, seconds: float) -> None:
        if job.deadline < inf:
            self.set_deadline(job, job.deadline + seconds)

    def set_deadline(self, job: InFlightJob, deadline: float) -> None:
        """Have the task of *job* interrupted at the monotonic time *deadline*."""
        job.deadline = deadline
        self.claim_table.set_deadline(job.table_index, deadline)
        self.on_deadline()

    def _replace(self, number: int) -> bool:
        """Start another thread for the slot *number*. Return ``False`` if that is impossible: then this one goes on."""
        try:
            self._start(number)
        except RuntimeError as error:  # there are too many threads, or there is no memory
            logger.warning("The thread of an interrupted task runs others, too: %s.", error)
            self._threads[number] = threading.current_thread()
            return False
        return True

    def _attempt(self, job: InFlightJob) -> FinishedAttempt:
        """Run one attempt of *job*, then reset the thread's database connections."""
        job_borrower = JobBorrower(job, self._postpone)
        try:
            if job.is_lost:
                return FinishedAttempt(job.row, Released(job.claim), None, None, 0.0)
            # A language, a time zone or anything else that the task activates is discarded with this context.
            context = copy_context()
            context.run(borrower.set, job_borrower)
            attempted = context.run(attempt.run, job.row, self.backoff, job.earlier, _InSlot(self, job))
            return attempted if _was_interrupted(job) else refund_if_due(job, attempted, self.database, self.backoff)
        except BaseException as error:  # The slot must survive any error.
            return _failed_around(job, error)
        finally:
            reset_connections(may_use=not _was_interrupted(job))
            job_borrower.end()


class _InSlot(attempt.Executor):
    """How a slot calls the task of *job*: so that it can be interrupted, and has its connections to itself."""

    __slots__ = ("_atomic_database", "_job", "_slots")
    finalizes = True

    def __init__(self, slots: Slots, job: InFlightJob) -> None:
        self._slots = slots
        self._job = job
        self._atomic_database: str | None = None

    def call(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if _is_async(task.func):
            code = AsyncCall(self._slots.event_loop.loop(), thread_wrappers())
            returned, error = self._slots.event_loop.run(partial(self._call_async, code, task, args, kwargs))
            if error is not None:
                try:
                    raise error
                finally:
                    del error  # its traceback refers to this frame, and this frame to it
        else:
            sync_code = SyncCall()
            current.get().call_and_finalize = sync_code.call_and_finalize
            self._enter(sync_code, task)
            # Not task.call(), because an interruption could arrive there after the function has returned.
            returned = sync_code.run(partial(task.func, **kwargs) if kwargs else task.func, args)
        check_no_open_transactions(self._atomic_database)
        return returned

    def _call_async(
        self, code: AsyncCall, task: Task, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that runs *task* as *code*. In the event loop."""
        self._enter(code, task)
        return code.run(task.func(*args, **kwargs))

    @property
    def database(self) -> str:  # type: ignore[override]
        return self._slots.database

    def atomically(self, perform: Callable[[], Succeeded]) -> Succeeded:
        def note() -> None:
            self._job.is_finalizing = True

        self._atomic_database = self._slots.database
        return atomically(self._slots.database, self._job.claim, perform, before_finalize=note)

    def is_outdated(self, task: Task) -> bool:
        return self._slots.is_outdated(self._job.row, task)

    def is_lost(self) -> bool:
        """Whether the claim is lost, or may be, because it could not be renewed for as long as a lease."""
        job, vitals = self._job, self._slots.claim_table.vitals()
        return job.is_lost or time.monotonic() > max(job.lease_expires_at, vitals.leased_until)

    def reason(self) -> type[Interruption] | None:
        return None if self._job.code is None else self._job.code.reason

    def _enter(self, code: SyncCall | AsyncCall, task: Task) -> None:
        """Let the interrupter end *code*, which is about to call the function of *task*."""
        job = self._job
        job.takes_context = task.takes_context
        job.code = code
        if (timeout := getattr(task, "timeout", None)) is not None:
            self._slots.set_deadline(job, time.monotonic() + timeout)


def _failed_around(job: InFlightJob, error: BaseException) -> FinishedAttempt:
    logger.exception("A slot failed around job %s.", job.row.id)
    return FinishedAttempt(job.row, Failed(job.claim, ErrorRecord.of(error)), None, error, 0.0)


def _was_interrupted(job: InFlightJob) -> bool:
    """Whether an exception was raised in the slot's thread from outside. Async tasks are only cancelled."""
    return isinstance(job.code, SyncCall) and job.code.reason is not None
