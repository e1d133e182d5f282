"""
One attempt of one job: find the task, decode its arguments, call it, and return how it ended.

Nothing is written here. The child's control loop or `run_jobs` settles the outcome; only an atomic task settles its
own. `outcomes` says which there are, and when an attempt has which.
"""

import asyncio
import concurrent.futures
import logging
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import psycopg
from django.dispatch import Signal
from django.utils.module_loading import import_string

from django_pgqueue import registry
from django_pgqueue.compat import (
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    call_in_handler,
    should_send,
    task_backends,
    task_finished,
    task_started,
)
from django_pgqueue.core import outcomes, serialization
from django_pgqueue.core.backoff import Backoff, unknown_task_delay
from django_pgqueue.core.errors import exception_chain, is_keyboard_interrupt, sanitize_exception
from django_pgqueue.core.keys import has_concurrency_group
from django_pgqueue.core.outcomes import Claim, ClaimedJob, ErrorRecord, Failed, Outcome, Released, Succeeded
from django_pgqueue.db.claim import EarlierAttempt
from django_pgqueue.exceptions import DECISIONS, Interruption, TaskTimeout, UnstorableResult
from django_pgqueue.tasks import Context

from . import results, tracing

logger = logging.getLogger("django_pgqueue")

# What an interrupted task may raise: the interruption, what asyncio makes of it, or the error of psycopg when its
# statement was cancelled or its connection closed.
_INTERRUPTED = (
    Interruption,
    asyncio.CancelledError,
    concurrent.futures.CancelledError,
    psycopg.OperationalError,
)


class Executor:
    """
    How a task is called, and what it can ask meanwhile.

    Here it is simply called. A slot can interrupt it as well, and both a slot and `run_jobs` run an atomic task in a
    transaction that writes the job's ending.
    """

    __slots__ = ()
    finalizes = False  # whether `atomically` has written and committed the outcome that it returns
    database: str | None = None  # the alias that has the job, if it is known

    def call(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Call *task* in this thread, or in an event loop if it is async, and return what it returns."""
        return task.call(*args, **kwargs)

    def atomically(self, perform: Callable[[], Succeeded]) -> Succeeded:
        """Run an atomic task by calling *perform* in a transaction. Here the caller has begun that already."""
        return perform()

    def is_outdated(self, task: Task) -> bool:
        """Whether the job must not start now, because it was admitted with other limits than *task* has."""
        return False

    def is_lost(self) -> bool:
        """Whether the claim is lost. Tasks ask this through their context."""
        return False

    def reason(self) -> type[Interruption] | None:
        """Why the worker has interrupted the task, or ``None`` if it has not."""
        return None


def call_and_finalize(function: Callable[[], Any], end: Callable[[Any, BaseException | None], Any]) -> Any:
    """Call *function*, then *end* with what it has returned and raised. Return what *end* returns."""
    returned = error = None
    try:
        returned = function()
    except BaseException as raised:
        error = raised
    try:
        return end(returned, error)
    finally:
        del error  # its traceback refers to this frame, and this frame to it


@dataclass(slots=True)
class Current:
    """
    What code can find out about the attempt in which it runs. Outside of a job, *claim* and *database* are ``None``.

    *conclude* does what the function above does. In a slot, no interruption falls between the two calls, or into *end*.
    """

    claim: Claim | None = None
    database: str | None = None
    call_and_finalize: Callable[[Callable[[], Any], Callable[[Any, BaseException | None], Any]], Any] = (
        call_and_finalize
    )


OUTSIDE = Current()

# The event loop and the synchronous parts of an async task have a copy of the context. The loop may keep that until the
# next task, so nothing in it refers to the job.
current: ContextVar[Current] = ContextVar("django_pgqueue_current", default=OUTSIDE)

# True while `once` opens a second connection for one short transaction. A worker has a reserve for that.
is_recording_effect: ContextVar[bool] = ContextVar("django_pgqueue_is_recording", default=False)


@dataclass(slots=True)
class RunningAttempt:
    """An attempt whose task was found, and may be called with *args* and *kwargs*."""

    job: ClaimedJob
    task: Task
    args: list[Any]
    kwargs: dict[str, Any]
    earlier: Sequence[EarlierAttempt]
    began: float  # monotonic
    _result: TaskResult | None = None

    @property
    def result(self) -> TaskResult:
        # Made when it is first asked for, because most tasks succeed without anyone looking at it.
        if self._result is None:
            self._result = results.from_claim(self.job, self.task, self.earlier)
        return self._result

    def perform(self, executor: Executor) -> Succeeded:
        """Call the task and return the outcome. Raises what `failed` takes: the task's error, or one for its result."""
        before = current.set(Current(self.job.claim, executor.database))
        try:
            args = self.args
            if self.task.takes_context:
                args = [Context(task_result=self.result, is_cancelled=executor.is_lost), *args]
            returned = executor.call(self.task, args, self.kwargs)
        finally:
            current.reset(before)
        try:
            return Succeeded(self.job.claim, serialization.encode_result(returned))
        except Exception as error:
            raise _Unstorable from error

    def failed(
        self, error: BaseException, reason: type[Interruption] | None, backoff: Backoff | None
    ) -> "FinishedAttempt":
        """
        Return how the attempt ended after *error* was raised.

        *reason* is why the worker has interrupted the task, if it has. *backoff* is the backend's rule.
        """
        if type(error) is _Unstorable:  # the task would return the same after each retry
            assert error.__cause__ is not None
            error = sanitize_exception(error.__cause__)
            record = ErrorRecord.plain(UnstorableResult, ErrorRecord.of(error).message)
            return self.ended(Failed(self.job.claim, record), error)
        error = sanitize_exception(error)
        if is_keyboard_interrupt(error):
            raise error
        interrupted_for = _interrupted_for(error, reason)
        if interrupted_for is TaskTimeout:
            error = self._timeout_from(error)
        rule = getattr(self.task, "backoff", None)
        if rule is None:
            rule = backoff
        return self.ended(
            outcomes.outcome_for_error(self.job, error, interrupted_for, rule, lambda: self.result), error
        )

    def ended(
        self, outcome: Outcome, error: BaseException | None = None, is_finalized: bool = False
    ) -> "FinishedAttempt":
        return FinishedAttempt(self.job, outcome, self, error, time.monotonic() - self.began, is_finalized)

    def _timeout_from(self, error: BaseException) -> TaskTimeout:
        """Return a `TaskTimeout` that says how long the task could run, in the place of *error* or caused by it."""
        timeout = TaskTimeout(f"The task ran for longer than its timeout of {getattr(self.task, 'timeout', '?')} s.")
        if isinstance(error, TaskTimeout):
            timeout.__traceback__, timeout.__cause__ = error.__traceback__, error.__cause__
        else:
            timeout.__cause__ = error
        return timeout


class FinishedAttempt(NamedTuple):
    """
    An attempt that has ended.

    *begun* is ``None`` if the task was not called, and *error* is ``None`` if nothing was raised. *is_settled* says
    that the outcome is written and committed already, together with what the task did.
    """

    job: ClaimedJob
    outcome: Outcome
    running: RunningAttempt | None
    error: BaseException | None
    seconds: float
    is_finalized: bool = False


class _Unstorable(Exception):
    """The task has returned something that cannot be stored. The cause says why."""


PLAIN = Executor()


def run(
    job: ClaimedJob,
    backoff: Backoff | None,
    earlier: Sequence[EarlierAttempt] = (),
    executor: Executor = PLAIN,
) -> FinishedAttempt:
    """
    Make an attempt of *job*, which is claimed, and return how it ended. Never raises for what the job is or does.

    *backoff* is the backend's rule, *earlier* are the counted attempts before this one.
    """
    if not tracing.is_enabled():
        return _run(job, backoff, earlier, executor)
    with tracing.running(job) as span:
        attempted = _run(job, backoff, earlier, executor)
        span.end_with(attempted.outcome, attempted.error)
        return attempted


def _run(
    job: ClaimedJob, backoff: Backoff | None, earlier: Sequence[EarlierAttempt], executor: Executor
) -> FinishedAttempt:
    try:
        task = registry.find(job.task_path)
    except registry.UnknownTask as error:
        # During a deploy another worker may know the task already, and later this one will.
        outcome = Released(job.claim, unknown_task_delay(job.releases), reason=ErrorRecord.of(error).summary)
        return FinishedAttempt(job, outcome, None, error, 0.0)
    try:
        args, kwargs = serialization.decode_call(job.args, job.kwargs)
    except ValueError as error:
        return FinishedAttempt(job, Failed(job.claim, ErrorRecord.of(error), was_called=False), None, error, 0.0)
    if (job.lane is not None or has_concurrency_group(task)) and executor.is_outdated(task):
        return FinishedAttempt(job, Released(job.claim), None, None, 0.0)
    running = RunningAttempt(job, task, args, kwargs, earlier, time.monotonic())
    if should_send(task_started, logging.INFO):
        _send(task_started, "task_started", running.result)
    try:
        if getattr(task, "atomic", False):
            perform = partial(running.perform, executor)
            return running.ended(executor.atomically(perform), is_finalized=executor.finalizes)
        return running.ended(running.perform(executor))
    except BaseException as error:  # a SystemExit, too, ends only this attempt
        return running.failed(error, executor.reason(), backoff)


def _interrupted_for(error: BaseException, reason: type[Interruption] | None) -> type[Interruption] | None:
    """Return why the task was interrupted if *error* came of that, and ``None`` if the task has raised it by itself."""
    if isinstance(error, DECISIONS):  # the task may catch the interruption, and decide how its attempt ends
        return None
    if reason is None and isinstance(error, Interruption):
        reason = type(error)  # an atomic task whose claim is lost raises this without being interrupted
    # The interruption may be a cause further down, as when a rollback fails because a statement was cancelled.
    return reason if any(isinstance(link, _INTERRUPTED) for link in exception_chain(error)) else None


def should_report_success() -> bool:
    """Whether `log` or `send_task_finished` would do anything for an attempt that succeeded."""
    return logger.isEnabledFor(logging.DEBUG) or should_send(task_finished, logging.INFO)


def log(attempted: FinishedAttempt, written: Outcome) -> None:
    """Log how an attempt ended, with the outcome that was *written* and committed."""
    outcomes.log(attempted.job, written, attempted.seconds, attempted.error)


def send_task_finished(attempted: FinishedAttempt, written: Outcome) -> None:
    """Send ``task_finished`` if the outcome that was *written* and committed is the job's last."""
    if not isinstance(written, Succeeded | Failed):
        return
    if attempted.running is None:  # its arguments could not be read
        send_task_finished_for_dead_letter(attempted.job.id, attempted.job.backend)
        return
    if not should_send(task_finished, logging.INFO if isinstance(written, Succeeded) else logging.ERROR):
        return
    send = partial(_send, task_finished, "task_finished", attempted.running.result)
    if isinstance(written, Succeeded):
        results.finish(attempted.running.result, None, written.result)
        send()
        return
    results.finish(attempted.running.result, written.error)
    if attempted.error is not None and not written.error.is_truncated:
        call_in_handler(attempted.error, send)
    else:
        send()


def send_task_finished_for_dead_letter(job_id: int, backend: str) -> None:
    """Send ``task_finished`` for a dead letter of which this process knows only the id, as it is in the database."""
    if not should_send(task_finished, logging.ERROR) or backend not in task_backends.settings:
        return
    try:
        result = task_backends[backend].get_result(str(job_id))
    except TaskResultDoesNotExist:  # somebody has discarded it
        return
    if result.status == TaskResultStatus.FAILED:  # nobody has requeued it
        _send(task_finished, "task_finished", result)


def _send(signal: Signal, name: str, result: TaskResult) -> None:
    """Send *signal*, called *name*. What receivers raise is logged."""
    errors: list[BaseException]
    try:
        answers = signal.send_robust(sender=_sender(result.backend), task_result=result)
        errors = [answer for _receiver, answer in answers if isinstance(answer, Exception)]
    except BaseException as broken:  # send_robust() catches no SystemExit, and calls no other receiver after it
        if is_keyboard_interrupt(broken):
            raise
        errors = [broken]
    for error in map(sanitize_exception, errors):
        text = ErrorRecord.of(error).summary
        path = result.task.module_path
        logger.warning("A receiver of %s failed for job %s (%s): %s", name, result.id, path, text, exc_info=error)


def _sender(backend: str) -> type | None:
    """Return the class of the backend with this alias, or ``None`` if the project has no such backend any more."""
    # From the settings, because Django makes a new instance for each context, and each job has its own.
    configured = task_backends.settings.get(backend)
    return import_string(configured["BACKEND"]) if configured is not None else None
