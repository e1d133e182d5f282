"""
The child's thread that interrupts the tasks which have to end.

A task has to end when its timeout is over, when its claim is lost, when its job is cancelled, or when the worker stops.
The control loop cannot do this: to interrupt a task may take some seconds, because its statement is cancelled.
"""

import threading
import time
from collections.abc import Callable

from django_pgqueue.worker.threads import RestartingThread

from ...exceptions import Interruption, TaskTimeout
from .job import InFlightJob

REPEAT_SECONDS = 5.0  # between two interruptions of the same task
STARTING_SECONDS = 0.1  # between two looks at a job whose task the slot has not called yet


class Interrupter(RestartingThread):
    """
    Sleeps until the next task has to end, and interrupts it.

    *running* returns the jobs that slots have begun. Call `wake` when the deadline of one has changed.
    """

    def __init__(self, running: Callable[[], list[InFlightJob]]) -> None:
        super().__init__("pgqueue-interrupter")
        self._running = running
        self._has_changed = threading.Event()
        self._is_stopping = False
        self._reason_for_all: type[Interruption] | None = None
        self._interrupt_at: dict[InFlightJob, float] = {}  # only of tasks that have to end

    def wake(self) -> None:
        """Look at the deadlines again. From any thread."""
        self._has_changed.set()

    def interrupt_all(self, reason: type[Interruption]) -> None:
        """Interrupt every task that runs, from now on, for *reason*."""
        self._reason_for_all = reason
        self._has_changed.set()

    def stop(self) -> None:
        """Interrupt nothing more, and end the thread."""
        self._is_stopping = True
        self._has_changed.set()
        self.join()

    def work(self) -> None:
        while not self._is_stopping:
            self._has_changed.clear()
            self._has_changed.wait(self._interrupt_due())

    def _interrupt_due(self) -> float | None:
        """Interrupt the tasks that are due. Return the seconds until the next one is, or ``None`` if none will be."""
        running = self._running()
        self._interrupt_at = {job: self._interrupt_at[job] for job in running if job in self._interrupt_at}
        for job in running:
            reason, at = self._why_and_when(job)
            if reason is None or job.code is None or job.is_finalizing or self._is_stopping:
                continue
            at = self._interrupt_at.setdefault(job, at)
            if at <= time.monotonic():
                self._interrupt_at[job] = time.monotonic() + REPEAT_SECONDS
                job.code.interrupt(reason)
        # A transaction that commits has limits of its own, and may take until after the task's deadline.
        next_at = min((self._look_at(job) for job in running if not job.is_finalizing), default=float("inf"))
        return None if next_at == float("inf") else max(next_at - time.monotonic(), 0.0)

    def _look_at(self, job: InFlightJob) -> float:
        return time.monotonic() + STARTING_SECONDS if job.code is None else self._interrupt_at.get(job, job.deadline)

    def _why_and_when(self, job: InFlightJob) -> tuple[type[Interruption] | None, float]:
        """Return why the task of *job* has to end, or ``None``, and the moment at which to interrupt it."""
        now = time.monotonic()
        if job.lost_reason is not None:
            return job.lost_reason, now + job.seconds_to_notice
        if self._reason_for_all is not None:
            return self._reason_for_all, now
        if job.deadline <= now:
            return TaskTimeout, job.deadline
        return None, job.deadline
