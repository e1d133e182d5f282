"""
The child's thread that interrupts running tasks.

A task is interrupted when it times out, its claim is lost, its job is cancelled, or the worker shuts down. The control
loop cannot do this itself, because cancelling the task's statement may take several seconds.
"""

import threading
from collections.abc import Callable
from math import inf

from django_pgqueue.core import clock
from django_pgqueue.exceptions import Interruption, TaskTimeout
from django_pgqueue.worker.slots.interruption import REPEAT_SECONDS
from django_pgqueue.worker.slots.job import InFlightJob
from django_pgqueue.worker.threads import RestartingThread

from .stop import POLL_SECONDS

STARTUP_POLL_SECONDS = 0.1  # The polling interval for a job to interrupt whose task has not been called yet.
STOP_SECONDS = 1.0  # If the thread is blocked, the child must still end its programs before it is killed.


class Interrupter(RestartingThread):
    """
    Sleeps until the next task is due to be interrupted, and interrupts it.

    *running* returns the jobs that slots have started. Call `wake` after changing a job's deadline.
    """

    def __init__(self, running: Callable[[], list[InFlightJob]]) -> None:
        super().__init__("pgqueue-interrupter")
        self._running = running
        self._has_changed = threading.Event()
        self._is_stopping = False
        self._lock = threading.Lock()
        self._next_at = inf  # The time of the next check.
        self._reason_for_all: type[Interruption] | None = None
        self._interrupt_at: dict[InFlightJob, float] = {}  # Only for tasks that must be interrupted.

    def wake(self, at: float = 0.0) -> None:
        """Check the deadlines again, no later than the monotonic time *at*. Safe to call from any thread."""
        if at < self._next_at:  # A check visits every running job, and there may be thousands.
            with self._lock:
                self._next_at = min(self._next_at, at)
            self._has_changed.set()

    def interrupt_all(self, reason: type[Interruption]) -> None:
        """Interrupt all running tasks with *reason*, including those that start later."""
        self._reason_for_all = reason
        self.wake()

    def stop(self) -> None:
        """Stop interrupting tasks and join the thread."""
        self._is_stopping = True
        self._has_changed.set()
        self.join(STOP_SECONDS)

    def work(self) -> None:
        self.wake()  # After a restart, the last check may be incomplete.
        while not self._is_stopping:
            is_due = self._next_at <= clock.now()
            self._has_changed.wait(self._interrupt_due() if is_due else self._seconds_to_next_check())
            self._has_changed.clear()

    def _interrupt_due(self) -> float | None:
        """Interrupt the tasks that are due. Return the seconds until the next check, or ``None`` if none is needed."""
        self._next_at = inf
        running = self._running()
        self._interrupt_at = {job: self._interrupt_at[job] for job in running if job in self._interrupt_at}
        due: list[tuple[InFlightJob, type[Interruption]]] = []
        for job in running:
            if (soft_timeout := job.soft_timeout) is not None and soft_timeout.at <= clock.now():
                soft_timeout.expire()
            reason, at = self._reason_and_time(job)
            if reason is None or job.task_call is None or job.is_finalizing or self._is_stopping:
                continue
            at = self._interrupt_at.setdefault(job, at)
            if at <= clock.now():
                self._interrupt_at[job] = clock.now() + REPEAT_SECONDS
                due.append((job, reason))
            elif stop := job.stop:
                stop.poll()
        # Otherwise a waiting task could get a connection that an interruption frees, and start its query.
        for job, reason in sorted(due, key=lambda each: _has_connection(each[0])):
            job.interrupt(reason)
        # A committing transaction has its own timeouts, and may outlast the task's deadline.
        at = min((self._next_check_at(job) for job in running if not job.is_finalizing), default=inf)
        with self._lock:
            self._next_at = min(self._next_at, at)
        return self._seconds_to_next_check()

    def _seconds_to_next_check(self) -> float | None:
        if self._next_at == inf:
            return None
        return min(max(self._next_at - clock.now(), 0.0), threading.TIMEOUT_MAX)  # That is 49 days on Windows.

    def _next_check_at(self, job: InFlightJob) -> float:
        if job not in self._interrupt_at and self._reason_and_time(job)[0] is not None:
            return clock.now() + STARTUP_POLL_SECONDS
        at = self._interrupt_at.get(job, job.deadline)
        if job in self._interrupt_at and job.resources is not None:
            at = clock.now() + POLL_SECONDS
        return at if (soft_timeout := job.soft_timeout) is None else min(at, soft_timeout.at)

    def _reason_and_time(self, job: InFlightJob) -> tuple[type[Interruption] | None, float]:
        """Return the reason to interrupt the task of *job*, or ``None``, and the monotonic time at which to do it."""
        now = clock.now()
        if job.lost_reason is not None:
            return job.lost_reason, now + job.seconds_to_notice
        if self._reason_for_all is not None:
            return self._reason_for_all, now
        if job.deadline <= now:
            return TaskTimeout, job.deadline
        return None, job.deadline


def _has_connection(job: InFlightJob) -> bool:
    return job.resources is not None and any(each.granted_at for each in job.resources.permits)
