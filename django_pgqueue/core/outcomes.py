"""
How the claim of a job ends: the outcomes, when an attempt has which, and what the log says.

    outcome     when                                                        the job then
    Succeeded   the task returned                                           is done, and has its result
    Retried     the task raised or timed out, and there are attempts left   runs again after a delay, see `backoff`
    Snoozed     the task raised `Snooze`                                    runs again after the delay it asked for
    Held        the task raised `Hold`                                      waits until a person unholds it
    Failed      the same in its last attempt, or no retry can help          is a dead letter
    Released    the task was not called, or the worker interrupted it       runs again; the attempt does not count
                or it raised `Unavailable`

To add an outcome, add its class here, choose it in `outcome_for_error`, give it a line in `log`, and write its statement in
``db/finalize.py``.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from django_pgqueue.exceptions import Fail, Hold, Interruption, Snooze, TaskTimeout, Unavailable

from . import errors
from .backoff import Backoff, default_delay, delay_after_error, seconds
from .errors import MAX_MESSAGE_CHARS, MAX_TRACEBACK_CHARS, get_class_path, is_keyboard_interrupt

logger = logging.getLogger("django_pgqueue")

MAX_SNOOZES = 1_000  # of one job since it was enqueued or requeued
UNAVAILABLE_SECONDS = 1.0  # a job that has met an outage waits at least so long
MAX_UNKNOWN_TASKS = 100  # this process warns of so many tasks, once each


class _ClaimFields(NamedTuple):
    job_id: int
    version: int


class Claim(_ClaimFields):
    """
    The right to run one job. *version* is the row's ``claim_version`` since the claim.

    *token* distinguishes claims whose id and version were issued twice; see `db.fence`. It is not part of the
    tuple, which supervisors and children of different releases exchange. A claim without a token matches any claim with
    its id and version, so whoever uses one must lock the row or check its owner.
    """

    token: int | None = None

    @classmethod
    def with_token(cls, job_id: int, version: int, token: int | None) -> "Claim":
        claim = tuple.__new__(cls, (job_id, version))  # faster than the constructor, and called for every job
        claim.token = token
        return claim

    def __eq__(self, other: object) -> bool:
        token = getattr(other, "token", None)
        return (self.token is None or token in (None, self.token)) and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = tuple.__hash__


class ClaimedJob(NamedTuple):
    """
    What an attempt needs of a claimed row. *args* and *kwargs* are JSON texts; moments are as in `QueueRange`.

    To let attempts know another column, add a field to the end of this and the column to the end of CLAIMED_COLUMNS.
    """

    claim: Claim
    claimed_by: str
    backend: str
    queue_name: str
    task_path: str
    args: str
    kwargs: str
    priority: int
    attempts: int
    max_attempts: int
    snoozes: int
    available_at: float
    created_at: float
    started_at: float
    claimed_at: float
    lane: str | None
    trace: str | None
    limits: list[float | None] | None = None  # those of its `Lane`: limit, rate and seconds
    is_express: bool | None = None

    @property
    def id(self) -> int:
        return self.claim.job_id

    @property
    def claim_version(self) -> int:
        return self.claim.version

    @property
    def releases(self) -> int:
        """How often the job was released. For a job that was requeued this is too many."""
        # A claim raises the version by one, and so does a release. All other claims were attempts or snoozes.
        return (self.claim_version - self.attempts - self.snoozes) // 2


@dataclass(frozen=True, slots=True)
class ErrorRecord:
    """What is stored of an exception. *fingerprint* is equal for errors that probably have one cause."""

    class_path: str
    message: str
    traceback: str
    fingerprint: str

    @classmethod
    def of(cls, error: BaseException) -> "ErrorRecord":
        """Describe *error*, however large, deep or hostile it is. Never raises for what it contains."""
        error = errors.sanitize_exception(error)
        return cls(
            class_path=get_class_path(type(error)),
            message=errors.message_of(error),
            traceback=errors.traceback_text_of(error),
            fingerprint=errors.fingerprint_of(error),
        )

    @classmethod
    def plain(cls, error_class: type[BaseException], message: str) -> "ErrorRecord":
        """Describe an error that was never raised, such as the death of a process."""
        class_path = get_class_path(error_class)
        text = errors.bounded(message, MAX_MESSAGE_CHARS)
        return cls(class_path, text, f"{class_path}: {text}\n", errors.digest(class_path))

    @property
    def summary(self) -> str:
        """One line: the class's name and the message."""
        message = " ".join(self.message.split())
        return f"{self.class_path.rpartition('.')[2]}: {message}" if message else self.class_path

    @property
    def is_truncated(self) -> bool:
        """Whether the exception was too long to be stored in full."""
        return len(self.message) >= MAX_MESSAGE_CHARS or len(self.traceback) >= MAX_TRACEBACK_CHARS


class Succeeded(NamedTuple):  # not a dataclass, because it takes less time to make, and most outcomes are of this kind
    """*result* is JSON, or ``None`` if the task returned ``None``."""

    claim: Claim
    result: str | None = None


@dataclass(frozen=True, slots=True)
class Retried:
    """*ending* is recorded as the `AttemptOutcome` of the attempt: ``error`` or ``timeout``."""

    claim: Claim
    delay_seconds: float
    error: ErrorRecord
    attempt_outcome: str = "error"


@dataclass(frozen=True, slots=True)
class Snoozed:
    """The attempt does not count, but a job can be snoozed MAX_SNOOZES times only."""

    claim: Claim
    delay_seconds: float


@dataclass(frozen=True, slots=True)
class Held:
    """
    The attempt does not count. *reason* becomes the job's last error.

    *effect* is the key of the one that a person is asked about. If that is answered already, the job is not held.
    """

    claim: Claim
    reason: str
    effect: str | None = None


@dataclass(frozen=True, slots=True)
class Failed:
    """*ending* is recorded as the `AttemptOutcome` of the attempt: ``error`` or ``timeout``."""

    claim: Claim
    error: ErrorRecord
    attempt_outcome: str = "error"
    was_called: bool = True


@dataclass(frozen=True, slots=True)
class Released:
    """
    *started* says whether the task was interrupted after it had begun. That is recorded, and after too many
    interruptions the attempt counts.

    *reason*, if it is not empty, becomes the job's last error. A task that *was_called* has raised `Unavailable`.
    """

    claim: Claim
    delay_seconds: float = 0.0
    started: bool = False
    reason: str = ""
    was_called: bool = False


Outcome = Succeeded | Retried | Snoozed | Held | Failed | Released


def is_unstarted(outcome: Outcome) -> bool:
    """Whether the claim has ended without the task being called. Then it does not count for a rate limit."""
    if isinstance(outcome, Released):
        return not (outcome.started or outcome.was_called)
    return isinstance(outcome, Failed) and not outcome.was_called


@dataclass(slots=True)
class FinalizeResult:
    """
    What became of the outcomes that were given to `settle`.

    *settled* were written. If an outcome was refused, or the job was interrupted too often, the `Failed` that was
    written in its place stands here. *busy* were not written, because someone has locked their rows: try them again.
    *lost* were not written, because their claims are not ours any more. *refused* are those that the database does not
    store, each with its error.
    """

    finalized: list[Outcome] = field(default_factory=list)
    busy: list[Outcome] = field(default_factory=list)
    lost: list[Outcome] = field(default_factory=list)
    refused: list[tuple[Outcome, BaseException]] = field(default_factory=list)

    def add(self, other: "FinalizeResult") -> None:
        self.finalized += other.finalized
        self.busy += other.busy
        self.lost += other.lost
        self.refused += other.refused


def outcome_for_error(
    job: ClaimedJob,
    error: BaseException,
    interrupted_for: type[Interruption] | None,
    rule: Backoff | None,
    task_result: Callable[[], Any],
) -> Outcome:
    """
    Return how the attempt ends in which the task of *job* has raised *error*.

    *interrupted_for* is why the worker has interrupted the task, if *error* came of that. *rule* is the backoff, which
    may ask for the *task_result*.
    """
    if interrupted_for not in (None, TaskTimeout):
        # The worker stops. (After a lost claim or a cancellation, this is never written.)
        return Released(job.claim, started=True)
    if isinstance(error, Snooze) and job.snoozes < MAX_SNOOZES:
        return Snoozed(job.claim, _snooze_seconds(job, error))
    record = ErrorRecord.of(error)
    if isinstance(error, Hold):
        return Held(job.claim, record.message, error.effect)
    if isinstance(error, Unavailable):
        return Released(job.claim, UNAVAILABLE_SECONDS, reason=record.message, was_called=True)
    attempt_outcome = "error" if interrupted_for is None else "timeout"
    if not isinstance(error, Fail | Snooze) and job.attempts < job.max_attempts:
        delay = _retry_seconds(job, error, rule, task_result)
        if delay is not None:
            return Retried(job.claim, delay, record, attempt_outcome)
    return Failed(job.claim, record, attempt_outcome)


def _retry_seconds(
    job: ClaimedJob, error: BaseException, rule: Backoff | None, task_result: Callable[[], Any]
) -> float | None:
    try:
        return delay_after_error(rule, job.attempts, error, task_result())
    except BaseException as broken:  # the job is retried even if the project's rule fails
        if is_keyboard_interrupt(broken):
            raise
        logger.exception("The backoff of %s failed; the default applies.", job.task_path)
        return default_delay(job.attempts)


def _snooze_seconds(job: ClaimedJob, snooze: Snooze) -> float:
    try:
        return seconds(snooze.delay)
    except (TypeError, ValueError) as error:
        logger.error(
            "Job %s (%s) was snoozed for %r; %s The default applies.", job.id, job.task_path, snooze.delay, error
        )
        return default_delay(1)


def log(job: ClaimedJob, written: Outcome, ran_seconds: float, error: BaseException | None) -> None:
    """
    Log how an attempt of *job* ended: with *written*, the outcome that was written and committed.

    *error* is what the task or the worker has raised, if anything.
    """
    extra = {"job_id": job.id, "task_path": job.task_path, "queue_name": job.queue_name, "attempt": job.attempts}
    match written:
        case Succeeded():
            logger.debug("Job %s (%s) done in %.3f s.", job.id, job.task_path, ran_seconds, extra=extra)
        case Retried(error=record, delay_seconds=delay):
            logger.warning(
                "Job %s (%s) failed in attempt %s of %s and runs again in %.1f s: %s",
                job.id,
                job.task_path,
                job.attempts,
                job.max_attempts,
                delay,
                record.summary,
                extra=extra,
            )
        case Failed(error=record):
            logger.error(
                "Job %s (%s) failed for good in attempt %s of %s: %s",
                job.id,
                job.task_path,
                job.attempts,
                job.max_attempts,
                record.summary,
                exc_info=None if record.is_truncated else error,
                extra=extra,
            )
        case Snoozed(delay_seconds=delay):
            logger.info("Job %s (%s) is snoozed for %.1f s.", job.id, job.task_path, delay, extra=extra)
        case Held(reason=reason):
            logger.warning("Job %s (%s) is held: %s", job.id, job.task_path, reason, extra=extra)
        case Released(reason=reason) if isinstance(error, Unavailable):  # the supervisor warns once of the outage
            logger.debug("Job %s (%s) waits for the end of an outage: %s", job.id, job.task_path, reason, extra=extra)
        case Released(started=False, delay_seconds=delay) if error is not None:
            logger.log(
                _level_for_unknown(job.task_path),
                "Job %s (%s) cannot be run here and waits %.0f s for a worker that can: %s",
                job.id,
                job.task_path,
                delay,
                error,
                extra=extra,
            )
        case Released(started=True, reason=reason) if reason:
            logger.warning("Job %s (%s) goes back to the queue: %s", job.id, job.task_path, reason, extra=extra)
        case Released(started=True):
            logger.info("Job %s (%s) was interrupted and goes back to the queue.", job.id, job.task_path, extra=extra)


_warned_task_paths: set[str] = set()


def _level_for_unknown(task_path: str) -> int:
    """Return WARNING for the first job of an unknown task, and DEBUG for later ones: each returns every ten minutes."""
    if task_path in _warned_task_paths or len(_warned_task_paths) >= MAX_UNKNOWN_TASKS:
        return logging.DEBUG
    _warned_task_paths.add(task_path)
    return logging.WARNING
