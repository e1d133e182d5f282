"""
What follows the end of a job: it is written, then its place becomes free, and then it is counted and
announced.

The endings that a child has still to write.

Most are written in the next round, all at once. If somebody has locked a job's row, perhaps a person and for hours, its
ending is set apart and tried again by itself. So it delays neither the other endings nor the claims of a round.
"""

import logging
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence

import psycopg

from django_pgqueue.core.outcomes import Claim, Failed, FinalizeResult, Outcome, Released, Retried, Snoozed, Succeeded
from django_pgqueue.db.connection import Session
from django_pgqueue.db.finalize import finalize, finalize_isolating_errors
from django_pgqueue.exceptions import ClaimLost
from django_pgqueue.execution import attempt
from django_pgqueue.execution.attempt import FinishedAttempt
from django_pgqueue.worker.claiming.claimer import Claimer
from django_pgqueue.worker.ipc.stats_pipe import StatsSender
from django_pgqueue.worker.slots.job import InFlightJob, log_lost

from .in_flight import InFlightJobs
from .task_signals import Completion, OutcomeReporter

logger = logging.getLogger("django_pgqueue")
MAX_SINGLE_STATEMENT_OUTCOMES = 100  # outcomes; for more of them the cost of a transaction does not matter
BUSY_RETRY_SECONDS = 0.2  # before an ending is tried again whose row is locked


class OutcomeBuffer:
    """For the control loop, on its *session*. An outcome is ready, then being written, and perhaps busy afterwards."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ready: list[Outcome] = []
        self._writing: list[Outcome] = []  # in a transaction that is not committed
        self._busy: list[Outcome] = []  # their rows are locked
        self._busy_at = 0.0  # when to try those again, monotonic
        self.ready_since = 0.0  # when the first of the ready ones arrived, monotonic

    def __len__(self) -> int:
        return len(self._ready) + len(self._writing) + len(self._busy)

    @property
    def ready(self) -> int:
        """How many outcomes the next round will write."""
        return len(self._ready)

    @property
    def is_one_statement(self) -> bool:
        """Whether `write` surely sends one statement: for one outcome, or for a few successes without results."""
        ready = self._ready
        return len(ready) < 2 or (
            len(ready) <= MAX_SINGLE_STATEMENT_OUTCOMES
            and all(isinstance(outcome, Succeeded) and outcome.result is None for outcome in ready)
        )

    @property
    def next_at(self) -> float:
        """When there is something to write, by the monotonic clock; ``inf`` for nothing."""
        if self._ready:
            return 0.0
        return self._busy_at if self._busy else float("inf")

    def add(self, outcomes: Iterable[Outcome]) -> None:
        was_empty = not self._ready
        self._ready += outcomes
        if was_empty and self._ready:
            self.ready_since = time.monotonic()

    def write(self, connection: psycopg.Connection) -> FinalizeResult:
        """Write what is ready in the open transaction. Call `done` once it is committed, and `failed` if it is not."""
        self._writing, self._ready = self._ready, []
        return finalize(connection, self._writing) if self._writing else FinalizeResult()

    def committed(self, result: FinalizeResult) -> None:
        """Forget what `write` has written, since it is committed, but for what *settlement* says is busy."""
        self._writing = []
        self._defer(result.busy)

    def failed(self) -> None:
        """Have written again what `write` has written, since it was rolled back or nobody knows."""
        self._ready = self._writing + self._ready
        self._writing = []

    def write_isolating_errors(self) -> FinalizeResult:
        """Write what is ready in transactions of its own, so that no outcome keeps the others from being written."""
        result = finalize_isolating_errors(self._session.connection, self._ready, self._session.transaction)
        self._ready = []
        self._defer(result.busy)
        return result

    @property
    def is_busy_due(self) -> bool:
        """Whether it is time to call `retry_busy`."""
        return bool(self._busy) and time.monotonic() >= self._busy_at

    def retry_busy(self) -> FinalizeResult:
        """Write the endings that were set apart, if their rows are free by now."""
        result = finalize_isolating_errors(self._session.connection, self._busy, self._session.transaction)
        self._busy = []
        self._defer(result.busy)
        return result

    def _defer(self, busy: list[Outcome]) -> None:
        if busy:
            self._busy += busy
            self._busy_at = time.monotonic() + BUSY_RETRY_SECONDS


class CompletionHandler:
    """
    For the control loop.

    In a burst (*is_burst*) every end of a job calls for a claim, because the job may have enqueued others.
    """

    def __init__(
        self,
        jobs: InFlightJobs,
        outcome_buffer: OutcomeBuffer,
        claimer: Claimer,
        reporter: OutcomeReporter,
        figures: StatsSender,
        *,
        is_burst: bool,
    ) -> None:
        self._jobs = jobs
        self._outcome_buffer = outcome_buffer
        self._claimer = claimer
        self._reporter = reporter
        self._stats = figures
        self._is_burst = is_burst

    def collect(self, finished: Sequence[InFlightJob]) -> None:
        """Have the outcomes of *finished* jobs written, unless a task has written its own or its claim is lost."""
        to_write: list[Outcome] = []
        for job in finished:
            assert job.attempted is not None
            if job.row.lane is not None:
                self._claimer.request_admission_check()
            if job.attempted.is_finalized:
                self._complete([job.attempted.outcome])
            elif job.is_lost and job.row.lane is None:  # with a lane, the write frees its place
                self._drop_lost(job.claim)
            else:
                to_write.append(job.attempted.outcome)
        self._outcome_buffer.add(to_write)

    def handle_result(self, result: FinalizeResult) -> None:
        """Go on with what the database has answered."""
        for refused, error in result.refused:
            reason = " ".join(str(error).split())
            logger.error("The database refused how job %s ended: %s", refused.claim.job_id, reason)
        if result.finalized:
            self._complete(result.finalized)
        for lost in result.lost:
            job = self._drop_lost(lost.claim)
            if not (job and job.is_lost) and (not isinstance(lost, Released) or lost.started):
                log_lost(lost.claim, ClaimLost)

    def _complete(self, outcomes: Sequence[Outcome]) -> None:
        """Let go of the jobs whose *outcomes* are written and committed, and announce them."""
        self._wake_if_burst()
        should_report_success = attempt.should_report_success()
        completions: list[Completion] = []
        grouped: dict[tuple[str, str, type[Outcome]], list[FinishedAttempt]] = defaultdict(list)
        for outcome in outcomes:
            job = self._jobs.remove(outcome.claim)
            if job is None or job.attempted is None:
                continue
            grouped[job.row.queue_name, job.row.task_path, type(outcome)].append(job.attempted)
            if isinstance(outcome, Succeeded) and not should_report_success:
                continue
            completions.append((job.attempted, outcome))
            if isinstance(outcome, (Retried, Snoozed)):
                self._claimer.expect_job(time.monotonic() + outcome.delay_seconds)
        for key, attempts in grouped.items():
            self._count(*key, attempts)
        if completions:
            self._reporter.report(completions)

    def _count(self, queue_name: str, task_path: str, kind: type[Outcome], attempts: list[FinishedAttempt]) -> None:
        if kind not in (Succeeded, Retried, Failed):  # the attempts do not count
            return
        counts = self._stats.figures.of(queue_name, task_path)
        if kind is Succeeded:
            counts.done += len(attempts)
        elif kind is Retried:
            counts.retried += len(attempts)
        else:
            counts.failed += len(attempts)
        counts.waited.observe(*[attempted.job.claimed_at - attempted.job.available_at for attempted in attempts])
        counts.ran.observe(*[attempted.seconds for attempted in attempts])

    def _drop_lost(self, claim: Claim) -> InFlightJob | None:
        self._wake_if_burst()
        return self._jobs.remove(claim)

    def _wake_if_burst(self) -> None:
        if self._is_burst:
            self._claimer.wake()
