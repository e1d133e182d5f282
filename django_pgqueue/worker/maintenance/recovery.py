"""
What happens to the jobs of a process that has died.

A child dies: its supervisor starts another (`restarts`), and has the jobs taken back at once (`DeadChildren`). The
memory that the two shared tells how far each job had come, and `JobFate` what the death means for it.

A whole worker dies: nobody renews its leases any more. All other workers look for leases that have ended, and take back
these jobs (`DeadWorkers`). Nobody knows which tasks were running, so each job has used an attempt.

The last statement of a dead process may still be committed. So the jobs of a dead child are taken back again and again,
until the server has none of its sessions any more, and no claim in its name.

The part of upkeep that has a child announce the dead letters of dead processes.

Receivers of ``task_finished`` are the project's code. They may be slow, and leases must be renewed meanwhile.
"""

import logging
import random
import signal
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from django_pgqueue.core import backoff
from django_pgqueue.core.outcomes import Claim, ErrorRecord, Failed, Released
from django_pgqueue.core.states import AttemptOutcome
from django_pgqueue.db import leases
from django_pgqueue.db.base import Connection
from django_pgqueue.db.finalize import INTERRUPTED, finalize
from django_pgqueue.db.leases import Running
from django_pgqueue.exceptions import ClaimExpired, TaskTimeout, WorkerCrashed
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.claim_table import ClaimState
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.ipc.protocol import MAX_CLAIMS_PER_LINE
from django_pgqueue.worker.quarantine import Quarantine

from .heartbeat import Heartbeat
from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

FIRST_PAUSE_SECONDS = 0.1
LONGEST_PAUSE_SECONDS = 5.0
RECOVERY_ROWS = 500
RECOVERY_PAUSE_SECONDS = 0.2  # while there are more rows than that
ALL_LEASES_SECONDS = 60.0  # how often to look at all leases; in between, only at those that have ended lately

TIMEOUT_TEXT = "The task ran for longer than its timeout, and ended only with its process."
CRASH_TEXT = "The worker process died while it ran this attempt ({})."

NoteFailures = Callable[[Sequence[leases.Running]], None]


class JobFate(Enum):
    """
    What the death of a child means for a job that it held.

    UNTOUCHED: the task had not started. The attempt is refunded.
    INTERRUPTED: the task did not cause the death, or had finished. The attempt is refunded, but only so many times.
    TIMED_OUT: the task was over its deadline. The attempt has failed.
    CRASHED: the task may have caused the death. The attempt has failed.
    """

    UNTOUCHED = auto()
    INTERRUPTED = auto()
    TIMED_OUT = auto()
    CRASHED = auto()


class DeadChild(NamedTuple):
    """
    A child that died at the monotonic moment *at*, and the claims that it *held*.

    All names under which it claimed begin with *owner*; *application_name* is the one of its database sessions.
    *blames_tasks*: any task that was running may have caused the death. *cause* is what the log says of it.
    """

    owner: str
    application_name: str
    held: list[ClaimState]
    cause: str
    at: float
    blames_tasks: bool

    def fates(self) -> dict[Claim, JobFate]:
        """What to do about each claim that it held."""
        return {held.claim: self._fate_of(held) for held in self.held}

    def _fate_of(self, held: ClaimState) -> JobFate:
        if held.finished:  # nobody knows how it ended, so it runs again
            return JobFate.INTERRUPTED
        if not held.started:
            return JobFate.UNTOUCHED
        if 0.0 < held.deadline < self.at:
            return JobFate.TIMED_OUT
        return JobFate.CRASHED if self.blames_tasks else JobFate.INTERRUPTED


class _Case:
    """A dead child whose jobs are to be taken back: when to do so next, and until when."""

    def __init__(self, child: DeadChild, lease: float) -> None:
        self.child = child
        self.until = time.monotonic() + lease  # from then on its leases have ended, and every worker recovers its jobs
        self.next_at = 0.0
        self.pause = FIRST_PAUSE_SECONDS


class DeadChildren:
    """
    For upkeep's thread. *refusals* gets the jobs that the database does not let it take back.

    *note_failures* is called with the jobs whose attempts have failed.
    """

    def __init__(
        self, config: WorkerConfig, session: MaintenanceSession, refusals: Quarantine, note_failures: NoteFailures
    ) -> None:
        self._config = config
        self._session = session
        self._refusals = refusals
        self._note_failures = note_failures
        self._cases: list[_Case] = []

    def __bool__(self) -> bool:
        """Whether there are jobs to take back."""
        return bool(self._cases)

    def add(self, child: DeadChild) -> None:
        self._cases.append(_Case(child, self._config.lease))

    def take_back_next(self) -> float:
        """Take back the jobs of the child that is due first. Return the seconds until the next is due."""
        now = time.monotonic()
        self._cases = [case for case in self._cases if case.until > now]
        if not self._cases:
            return LONGEST_PAUSE_SECONDS
        case = min(self._cases, key=lambda case: case.next_at)
        if case.next_at <= now:
            case.next_at = now + case.pause  # set before anything can fail, so that the others have their turn
            case.pause = min(case.pause * 2, LONGEST_PAUSE_SECONDS)
            if self.recover(case.child):
                self._cases.remove(case)
        return max(min((case.next_at for case in self._cases), default=now) - time.monotonic(), 0.0)

    def recover(self, child: DeadChild) -> bool:
        """End all claims of *child* that there are at this moment. Return whether there can be no others."""
        with self._session.transaction() as connection:
            # Counted first: what a session has committed before it ended is seen by the statements that follow.
            sessions_left = leases.count_backends(
                connection, child.application_name, are_pooled=not connection.is_direct
            )
            jobs = leases.lock_owned(connection, child.owner, self._refusals.excluded_ids)
            failures = self._end_claims(connection, child, jobs)
            # Jobs that the database refuses to change are taken back when their leases have ended.
            claims_left = leases.count_owned(connection, child.owner, self._refusals.excluded_ids)
        if jobs:
            running = {held.claim for held in child.held if held.started}
            logger.info(
                "A child has ended (%s) with %d jobs in its hands, %d of them running.",
                child.cause,
                len(jobs),
                sum(job.claim in running for job in jobs),
            )
        for failed, error in failures:
            self._note_failures(failed)
            log_failures(failed, error)
        return not sessions_left and not claims_left

    def _end_claims(
        self, connection: Connection, child: DeadChild, jobs: Sequence[leases.Running]
    ) -> list[tuple[list[leases.Running], ErrorRecord]]:
        """End the claims of *jobs*. Return those whose attempts have failed, grouped by the error."""
        fates = child.fates()

        def end(fate: JobFate, write: Callable[[Sequence[leases.Running]], object]) -> list[leases.Running]:
            jobs_of_fate = [job for job in jobs if fates.get(job.claim, JobFate.UNTOUCHED) is fate]
            return self._refusals.write(connection, jobs_of_fate, write)

        timeout = ErrorRecord.plain(TaskTimeout, TIMEOUT_TEXT)
        crash = ErrorRecord.plain(WorkerCrashed, CRASH_TEXT.format(child.cause))
        out_of_refunds: set[Claim] = set()
        end(JobFate.UNTOUCHED, partial(_release, connection))
        interrupted = end(JobFate.INTERRUPTED, partial(_interrupt, connection, out_of_refunds))
        return [
            ([job for job in interrupted if job.claim in out_of_refunds], INTERRUPTED),
            (end(JobFate.TIMED_OUT, partial(self._fail, connection, AttemptOutcome.TIMEOUT, timeout)), timeout),
            (end(JobFate.CRASHED, partial(self._fail, connection, AttemptOutcome.CRASHED, crash)), crash),
        ]

    def _fail(
        self, connection: Connection, outcome: AttemptOutcome, error: ErrorRecord, jobs: Sequence[leases.Running]
    ) -> None:
        delays = [backoff.delay_after_loss(self._config.constant_delay, job.attempts) for job in jobs]
        leases.recover(connection, jobs, delays, outcome, error.class_path, error.message)


def _release(connection: Connection, jobs: Sequence[leases.Running]) -> None:
    finalize(connection, [Released(job.claim) for job in jobs])


def _interrupt(connection: Connection, out_of_refunds: set[Claim], jobs: Sequence[leases.Running]) -> None:
    """Release *jobs* that had started. Those that fail, after too many refunds, are added to *out_of_refunds*."""
    settlement = finalize(connection, [Released(job.claim, started=True) for job in jobs])
    out_of_refunds.update(outcome.claim for outcome in settlement.finalized if isinstance(outcome, Failed))


class DeadWorkers:
    """
    Takes back the jobs of workers that do not renew their leases any more.

    For upkeep's thread. *refusals* and *note_failures* are as in `DeadChildren`.
    """

    def __init__(
        self,
        config: WorkerConfig,
        session: MaintenanceSession,
        renewals: Heartbeat,
        refusals: Quarantine,
        note_failures: NoteFailures,
    ) -> None:
        self._config = config
        self._session = session
        self._heartbeat = renewals
        self._refusals = refusals
        self._note_failures = note_failures
        self._looked_at = self._looked_at_all_at = float("-inf")  # monotonic

    def recover(self) -> float:
        """Take back jobs whose leases have ended. Return the seconds until the next look."""
        if wait := self._seconds_to_wait():
            return wait
        began = time.monotonic()
        # The jobs of leases that had ended at the last look were taken back then, unless their rows were locked.
        looks_at_all = self._looked_at_all_at < max(began - ALL_LEASES_SECONDS, self._session.back_at)
        reach = None if looks_at_all else began - self._looked_at + self._config.lease
        expired, recovered = self._recover(reach)
        is_complete = len(expired) < RECOVERY_ROWS
        if is_complete:
            self._looked_at = began
            self._looked_at_all_at = began if looks_at_all else self._looked_at_all_at
        if recovered:
            self._note_failures(recovered)
            failed = [job for job in recovered if not job.has_attempts_left]
            logger.warning(
                "Recovered %d jobs whose lease had ended; %d of them have no attempts left and are failed.",
                len(recovered),
                len(failed),
            )
            log_failures(failed, ErrorRecord.plain(ClaimExpired, leases.EXPIRED_TEXT))
        return self._config.renewal_interval * random.uniform(0.8, 1.0) if is_complete else RECOVERY_PAUSE_SECONDS

    def _seconds_to_wait(self) -> float:
        """
        Return the seconds until a lease that has ended proves that its worker is dead.

        After an outage many leases have ended, and their workers live. This worker renews its own leases first, and
        gives the others the time that they may need to come back.
        """
        if time.monotonic() - self._heartbeat.renewed_at > self._config.renewal_interval * 1.5:
            return RECOVERY_PAUSE_SECONDS
        if self._session.is_away:
            with self._session.transaction():  # asks for nothing but whether the outage is over
                pass
        return max(self._session.back_at + self._session.reconnect_seconds - time.monotonic(), 0.0)

    def _recover(self, reach: float | None) -> tuple[list[leases.Running], list[leases.Running]]:
        """Return jobs whose leases have ended, RECOVERY_ROWS at most, and those of them that could be taken back."""
        patience, excluded_ids = self._session.reconnect_seconds, self._refusals.excluded_ids
        with self._session.single() as connection:  # most of the time there are none, and no transaction is needed
            if not leases.lock_expired(connection, 1, patience, reach, excluded_ids):
                return [], []
        with self._session.transaction() as connection:
            expired = leases.lock_expired(connection, RECOVERY_ROWS, patience, reach, excluded_ids)
            recover = partial(leases.recover_lost, connection, constant_delay=self._config.constant_delay)
            return expired, self._refusals.write(connection, expired, recover)


def log_failures(jobs: Sequence[leases.Running], error: ErrorRecord) -> None:
    """Log that the attempts of *jobs* have failed with *error*. Their own process would have done so."""
    for job in jobs:
        logger.log(
            logging.WARNING if job.has_attempts_left else logging.ERROR,
            "Job %s (%s) failed%s in attempt %s of %s: %s",
            job.id,
            job.task_path,
            "" if job.has_attempts_left else " for good",
            job.attempts,
            job.max_attempts,
            error.summary,
            extra={
                "job_id": job.id,
                "task_path": job.task_path,
                "queue_name": job.queue_name,
                "attempt": job.attempts,
            },
        )


def describe_exit(exit_code: int) -> str:
    """Say how a process ended: its exit code, or the signal by name."""
    if exit_code >= 0:
        return f"exit code {exit_code}"
    try:
        return signal.Signals(-exit_code).name
    except ValueError:
        return f"signal {-exit_code}"


TELL_SECONDS = 2.0
MOST_WAITING = 1_000  # while no child lives


class DeadLetters:
    """For upkeep's thread. *children* returns those that live now."""

    def __init__(self, children: Callable[[], list[ChildProcess]]) -> None:
        self._children = children
        self._waiting: deque[int] = deque(maxlen=MOST_WAITING)  # ids of jobs

    def add(self, jobs: Iterable[Running]) -> None:
        """Have those of *jobs* announced that have no attempts left."""
        self._waiting.extend(job.id for job in jobs if not job.has_attempts_left)

    def tell(self) -> float:
        """Tell a child, if one takes orders. Return the seconds until the next time."""
        for child in self._children():
            while self._waiting and child.takes_jobs:
                job_ids = [*self._waiting][:MAX_CLAIMS_PER_LINE]
                if not child.send_task_finished(job_ids):
                    break
                for _ in job_ids:
                    self._waiting.popleft()
        return TELL_SECONDS
