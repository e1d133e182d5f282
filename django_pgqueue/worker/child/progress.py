"""
Store the progress of a child's jobs from its control loop, in one statement about once a second.

A task only assigns `InFlightJob.progress`, so it can report as often as it likes. The statement skips locked rows and
tries them again later.

The outcome of a finished job is withheld until its last value is stored, because the fence rejects any write after the
outcome. That delays only a job whose row is locked, and its outcome would have to wait for the same lock.
"""

import time
from collections.abc import Sequence
from math import inf

from django_pgqueue.core.job_result import Progress
from django_pgqueue.db.batches import write_isolating_errors
from django_pgqueue.db.connection import Session
from django_pgqueue.db.progress import store_unlocked
from django_pgqueue.execution.progress import INTERVAL_SECONDS, log_not_stored
from django_pgqueue.worker.slots.job import InFlightJob
from django_pgqueue.worker.slots.slots import Slots

from .completion import BUSY_RETRY_SECONDS, OutcomeBuffer


class ProgressBatcher:
    """Stores, on the loop's *session*, the progress of the jobs in *slots* and of those in *outcome_buffer*."""

    def __init__(self, session: Session, slots: Slots, outcome_buffer: OutcomeBuffer) -> None:
        self._session = session
        self._slots = slots
        self._outcome_buffer = outcome_buffer
        self._running_at = 0.0  # monotonic; the earliest time for the next write for running jobs

    @property
    def next_at(self) -> float:
        """The monotonic time at which to call `store`, or ``inf`` if there is nothing to store."""
        return min(self._running_at if self._slots.has_progress else inf, self._outcome_buffer.withheld_at)

    def store(self) -> None:
        """Store what is due, and pass on the outcomes that were waiting for it. Raises database errors."""
        now = time.monotonic()
        running: list[InFlightJob] = []
        if self._slots.has_progress and now >= self._running_at:
            self._running_at = now + INTERVAL_SECONDS
            self._slots.has_progress = False  # cleared first, because a task may report again meanwhile
            running = self._slots.running()
        finished = self._outcome_buffer.withheld
        unstored = [(job, job.progress) for job in (*running, *finished) if job.has_unstored_progress and job.progress]
        try:
            for (job, progress), error in write_isolating_errors(unstored, self._store):
                job.stored_progress = progress
                log_not_stored(job.claim, error)
        finally:
            if any(job.has_unstored_progress for job in running):
                self._slots.has_progress = True
        self._outcome_buffer.stop_withholding(retry_at=time.monotonic() + BUSY_RETRY_SECONDS)

    def _store(self, unstored: Sequence[tuple[InFlightJob, Progress]]) -> None:
        with self._session.single() as connection:
            locked = store_unlocked(connection, {job.claim: progress for job, progress in unstored})
        for job, progress in unstored:
            if job.claim.job_id not in locked:
                job.stored_progress = progress
