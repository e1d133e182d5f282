"""
The exceptions that this package raises or records.

    PgQueueError
    ├── JobBusy              the job cannot be changed: someone else has locked its row
    ├── JobKeyHeld           the job cannot be requeued or enqueued: a live job has its key
    ├── WorkerCrashed        recorded: the process that ran the attempt died
    ├── ClaimExpired         recorded: the lease ran out and nobody renewed it
    ├── UnstorableResult     recorded: the task returned what the database cannot keep
    ├── MessageRefused       recorded: the broker has not taken a message
    ├── TransactionEnded     recorded: an atomic task has ended its own transaction
    └── TransactionLeftOpen  recorded: the task returned and left open a transaction in which it had written

    Interruption             raised in a running task that has to end; a BaseException
    ├── TaskTimeout          it has run for longer than its timeout
    ├── TaskCancelled        a person has cancelled the job
    ├── ClaimLost            the claim is someone else's by now
    └── Interrupted          the worker stops

    Retry, Snooze, Fail      raised by tasks to say how an attempt ends; not errors of ours
    Unavailable              the same, and the whole queue waits
    Hold                     raised by `once` for the same purpose
    Unroutable               a `Fail`: no queue of the broker takes a message

The recorded ones are never raised at a caller. All are importable so that
``TaskResult.errors[n].exception_class`` works. Wrong options raise Django's ``ImproperlyConfigured``,
wrong tasks its ``InvalidTask``, wrong arguments ``TypeError`` or ``ValueError``.
"""

from datetime import timedelta


class PgQueueError(Exception):
    """The base of this package's errors."""


class JobBusy(PgQueueError):
    """Another transaction has locked the job's row at this moment. Nothing was changed; try again."""


class JobKeyHeld(PgQueueError):
    """The job cannot be requeued, or enqueued with ``if_exists="error"``: a live job of its task has its key."""


class NoStack(PgQueueError):
    """What the task of a job is doing cannot be told: the job does not run, or its worker has not answered."""


class WorkerCrashed(PgQueueError):
    """The worker process died while it ran this attempt."""


class ClaimExpired(PgQueueError):
    """The lease of this attempt ran out: its worker was killed, stalled, or cut off from the database."""


class UnstorableResult(PgQueueError):
    """The task returned a value that cannot be stored as JSON."""


class MessageRefused(PgQueueError):
    """The broker has not taken this message: its exchange is missing, a right is, or a queue is full."""


class TransactionEnded(PgQueueError):
    """An atomic task has ended the transaction that it runs in, so that its effects and its end cannot be one."""


class TransactionLeftOpen(PgQueueError):
    """The task returned and left open a transaction in which it had written: what it wrote is rolled back."""


class Interruption(BaseException):
    """
    The base of what is raised in a running task from outside, so that it ends.

    Not an ``Exception``, so that a task's ``except Exception`` does not take it for an error of its own. A
    task may clean up in ``finally``. One that catches it and goes on is interrupted once more; after the
    grace period the process is replaced. In an async task it is a ``CancelledError``.
    """

    text = "The task was interrupted."

    def __init__(self, *args: object) -> None:
        super().__init__(*(args or (self.text,)))


class TaskTimeout(Interruption):
    """The task ran for longer than its timeout."""

    text = "The task ran for longer than its timeout."


class TaskCancelled(Interruption):
    """Someone cancelled the job while its task was running."""

    text = "The job was cancelled while its task was running."


class ClaimLost(Interruption):
    """The claim of this attempt is not this worker's any more; what the task does is not recorded."""

    text = "The claim of this attempt was lost."


class Interrupted(Interruption):
    """The worker stopped before the task had finished; the job went back to the queue."""

    text = "The worker stopped before the task had finished."


class Retry(Exception):
    """
    Raise in a task to end the attempt and run the job again later.

    *delay* is in seconds, or a ``timedelta``; without it the task's backoff decides. The attempt
    counts: when it was the last one, the job becomes a dead letter.
    """

    def __init__(self, delay: float | timedelta | None = None, reason: str = "") -> None:
        super().__init__(reason or "the task asked to be retried")
        self.delay = delay


class Snooze(Exception):
    """
    Raise in a task to run the job again later without using up an attempt: it was too early.

    *delay* is in seconds, or a ``timedelta``. A job may be snoozed a thousand times; then it is failed.
    """

    def __init__(self, delay: float | timedelta, reason: str = "") -> None:
        super().__init__(reason or "the task asked to be run later")
        self.delay = delay


class Fail(Exception):
    """Raise in a task to make the job a dead letter at once, whatever attempts it has left."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "the task gave up")


class Unroutable(Fail):
    """No queue of the broker takes this message."""


class Unavailable(Exception):
    """
    Raise in a task if something is away that all jobs of its queue need. It uses up no attempt, however long it takes.

    The whole queue waits, on all workers. Now and then one job runs as a probe; when one does not raise this,
    the others follow. *reason* is shown by the health check and in the admin.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "something that the task needs is away")


class Hold(Exception):
    """
    Ends the attempt and sets the job aside until a person has answered a question. It uses up no attempt.

    *effect* is the key of the effect that the question is about.
    """

    def __init__(self, reason: str = "", effect: str | None = None) -> None:
        super().__init__(reason)
        self.effect = effect


# What a task raises to say how its attempt ends, whatever else has happened to it.
DECISIONS = (Retry, Snooze, Fail, Hold, Unavailable)
