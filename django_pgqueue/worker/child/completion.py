"""What follows the end of a job: it is written, then its place becomes free, and then it is counted and
announced."""

import logging
import time
from collections import defaultdict
from collections.abc import Sequence

from django_pgqueue.core.outcomes import Claim, Failed, Outcome, Released, Retried, Settlement, Snoozed, Succeeded
from django_pgqueue.exceptions import ClaimLost
from django_pgqueue.execution import attempt
from django_pgqueue.execution.attempt import Attempted
from django_pgqueue.worker.claiming.claimer import Claimer
from django_pgqueue.worker.ipc.stats_pipe import FiguresSender
from django_pgqueue.worker.slots.job import JobInHand, log_lost

from .in_flight import JobsInHand
from .settler import Settler
from .task_signals import Announcer, Ending

logger = logging.getLogger("django_pgqueue")


class Endings:
    """
    For the control loop.

    In a burst (*is_burst*) every end of a job calls for a claim, because the job may have enqueued others.
    """

    def __init__(
        self,
        jobs: JobsInHand,
        settler: Settler,
        claimer: Claimer,
        announcer: Announcer,
        figures: FiguresSender,
        *,
        is_burst: bool,
    ) -> None:
        self._jobs = jobs
        self._settler = settler
        self._claimer = claimer
        self._announcer = announcer
        self._figures = figures
        self._is_burst = is_burst

    def collect(self, finished: Sequence[JobInHand]) -> None:
        """Have the outcomes of *finished* jobs written, unless a task has written its own or its claim is lost."""
        to_write: list[Outcome] = []
        for job in finished:
            assert job.attempted is not None
            if job.row.lane is not None:
                self._claimer.look_at_lanes()
            if job.attempted.is_settled:
                self._end([job.attempted.outcome])
            elif job.is_lost and job.row.lane is None:  # with a lane, the write frees its place
                self._end_lost(job.claim)
            else:
                to_write.append(job.attempted.outcome)
        self._settler.add(to_write)

    def accept(self, settlement: Settlement) -> None:
        """Go on with what the database has answered."""
        for refused, error in settlement.refused:
            reason = " ".join(str(error).split())
            logger.error("The database refused how job %s ended: %s", refused.claim.job_id, reason)
        if settlement.settled:
            self._end(settlement.settled)
        for lost in settlement.lost:
            job = self._end_lost(lost.claim)
            if not (job and job.is_lost) and (not isinstance(lost, Released) or lost.started):
                log_lost(lost.claim, ClaimLost)

    def _end(self, outcomes: Sequence[Outcome]) -> None:
        """Let go of the jobs whose *outcomes* are written and committed, and announce them."""
        self._expect_more()
        are_successes_heard = attempt.are_successes_heard()
        endings: list[Ending] = []
        alike: dict[tuple[str, str, type[Outcome]], list[Attempted]] = defaultdict(list)
        for outcome in outcomes:
            job = self._jobs.remove(outcome.claim)
            if job is None or job.attempted is None:
                continue
            alike[job.row.queue_name, job.row.task_path, type(outcome)].append(job.attempted)
            if isinstance(outcome, Succeeded) and not are_successes_heard:
                continue
            endings.append((job.attempted, outcome))
            if isinstance(outcome, (Retried, Snoozed)):
                self._claimer.expect_job(time.monotonic() + outcome.delay_seconds)
        for key, attempts in alike.items():
            self._count(*key, attempts)
        if endings:
            self._announcer.announce(endings)

    def _count(self, queue_name: str, task_path: str, kind: type[Outcome], attempts: list[Attempted]) -> None:
        if kind not in (Succeeded, Retried, Failed):  # the attempts do not count
            return
        counts = self._figures.figures.of(queue_name, task_path)
        if kind is Succeeded:
            counts.done += len(attempts)
        elif kind is Retried:
            counts.retried += len(attempts)
        else:
            counts.failed += len(attempts)
        counts.waited.note(*[attempted.job.claimed_at - attempted.job.available_at for attempted in attempts])
        counts.ran.note(*[attempted.seconds for attempted in attempts])

    def _end_lost(self, claim: Claim) -> JobInHand | None:
        self._expect_more()
        return self._jobs.remove(claim)

    def _expect_more(self) -> None:
        if self._is_burst:
            self._claimer.call()
