"""
A claimed job in the hands of a child: on its way from the control loop to a slot, and back.

What the task of a job is doing now, as far as this child can tell.
"""

import logging
import traceback
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from django_pgqueue.core.outcomes import Claim, ClaimedJob
from django_pgqueue.db.claim import EarlierAttempt
from django_pgqueue.exceptions import Interruption, TaskCancelled
from django_pgqueue.execution.attempt import FinishedAttempt
from django_pgqueue.worker.ipc.stack_file import stack_text

from .interruption import AsyncCall, SyncCall

logger = logging.getLogger("django_pgqueue")

NOTICE_SECONDS = 5.0  # a task that takes the context has this long to ask it whether the claim is lost


@dataclass(slots=True, eq=False)
class InFlightJob:
    """
    One claimed job. Its slot writes all fields from *code* on, and the control loop writes *lost_for*.

    *earlier* are the counted attempts before this one, *place* is where the claim stands in the claim table.
    """

    row: ClaimedJob
    claim: Claim
    earlier: Sequence[EarlierAttempt]
    table_index: int
    lease_expires_at: float  # monotonic, if nobody renews the lease
    lost_reason: type[Interruption] | None = None  # why the claim has ended before the attempt, if it has
    code: SyncCall | AsyncCall | None = None  # from when the task is called
    takes_context: bool = False
    deadline: float = float("inf")  # monotonic; when the task has to have ended
    is_finalizing: bool = False  # an atomic task has returned, and its transaction is about to commit
    attempted: FinishedAttempt | None = None  # when all is over

    @property
    def is_lost(self) -> bool:
        return self.lost_reason is not None

    @property
    def seconds_to_notice(self) -> float:
        """How long the task may go on when its claim is lost, to find that out and end by itself."""
        return NOTICE_SECONDS if self.takes_context else 0.0


def log_lost(claim: Claim, reason: type[Interruption]) -> None:
    """Log that *claim* has ended before its task did, for *reason*."""
    extra = {"job_id": claim.job_id}
    if reason is TaskCancelled:
        logger.info("Job %s was cancelled; its task is being ended.", claim.job_id, extra=extra)
    else:
        logger.warning(
            "The claim of job %s (version %s) is lost: its lease ran out, or someone changed the job. "
            "What this attempt does is not recorded.",
            *claim,
            extra=extra,
        )


def format_job_stack(job_id: int, running: Iterable[InFlightJob]) -> str:
    """Return the Python stack of a job's task, the innermost call last, or "" if it is not among those *running*."""
    for job in running:
        if job.claim.job_id == job_id and job.code is not None:
            # Without the values of variables, which may be secrets.
            frames = traceback.StackSummary.extract(iter(job.code.frames()), capture_locals=False)
            return stack_text(reversed(frames))
    return ""
