"""
Call a job's task inside its middleware, and keep the state of that attempt until it has an outcome.

`attempt` decides when each method is called, and `verdict` what the outcome is.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from django.tasks.base import Task

from django_pgqueue.core.backoff import Backoff
from django_pgqueue.core.context import Context, JobChanges
from django_pgqueue.core.dead_letter_handlers import DeadLetter
from django_pgqueue.core.job_result import JobResult, Progress
from django_pgqueue.core.outcomes import ClaimedJob, Failed, Outcome, Retried, Snoozed, Succeeded
from django_pgqueue.core.task_options import options_of
from django_pgqueue.db import tenants
from django_pgqueue.db.claim import EarlierAttempt

from . import job_updates, middleware, results, verdict
from .connections.early_release import releasing_connections
from .current import REPORTS_ON, CurrentAttempt, Origin, current, followed_tasks
from .executor import DIRECT_EXECUTOR, Executor
from .masking import without_secrets
from .quota_use import QuotaUse
from .task_settings import backend_of, is_async, is_awaitable

logger = logging.getLogger("django_pgqueue")

# Encoding any other return value may run the project's code: a lazy string can make a query.
_PLAIN_TYPES = frozenset({type(None), bool, int, float, str})
_NOT_CALLED = sentinel("_NOT_CALLED")


class FinishedAttempt(NamedTuple):
    """
    The result of `attempt.run`.

    *running* is ``None`` if the task was not called, and *error* is ``None`` if nothing was raised. *is_finalized* is
    true if the outcome was already committed in the task's own transaction.
    """

    job: ClaimedJob
    outcome: Outcome
    running: RunningAttempt | None
    error: BaseException | None
    seconds: float
    is_finalized: bool = False

    @classmethod
    def without_task(cls, job: ClaimedJob, outcome: Outcome, error: BaseException | None = None) -> FinishedAttempt:
        return cls(job, outcome, None, error, 0.0)


@dataclass(slots=True, repr=False, eq=False)
class RunningAttempt:
    """An attempt whose task was found and whose arguments were decoded."""

    job: ClaimedJob
    task: Task
    args: list[Any]
    kwargs: dict[str, Any]
    earlier: Sequence[EarlierAttempt]
    started_at: float  # monotonic
    executor: Executor = DIRECT_EXECUTOR
    schema: str | None = None  # see `db.tenants`
    _result: JobResult | None = None
    _updated: dict[str, Any] | None = None  # the columns that the task has changed
    _returned: Any = _NOT_CALLED
    _error: BaseException | None = None
    _committed: Succeeded | None = None  # The outcome that an atomic task has committed.
    _quotas: QuotaUse = field(default_factory=QuotaUse)
    _holds: dict[str, str] = field(default_factory=dict)
    _positions: job_updates.Positions | None = None

    @property
    def result(self) -> JobResult:
        # Built lazily, because for most successful jobs nothing reads it.
        if self._result is None:
            self._result = results.from_claim(self.job, self.task, self.earlier, self._database)
        return self._result

    @property
    def is_awaitable(self) -> bool:
        return is_awaitable(self.task, self.job.backend)

    @property
    def shares_threads(self) -> bool:
        return options_of(self.task).share_threads

    def select_schema(self) -> bool:
        """
        Select the job's schema, before any receiver or middleware, which may select another.

        Return whether the task may be called. A worker's thread gets new database wrappers after the attempt.
        """
        with releasing_connections() as release:  # The task may need no connection.
            try:
                tenants.select(self.schema)
            except Exception as error:
                self._error = error
            release()
        return self._error is None

    def call(self) -> None:
        """Call the task inside its middleware, and wait for it if it is async."""
        self._quotas.task_thread = None if is_async(self.task.func) else threading.get_ident()
        try:
            paths = backend_of(self.job.backend).settings.middleware
            context: Any = self._context() if paths or self.task.takes_context else None
            if options_of(self.task).atomic:
                self._returned = self._call_atomically(paths, context)
            elif not paths:
                self._returned = self._call_task(context)
            elif self.is_awaitable:
                self._returned = self.executor.wait_for(partial(self._await_in_middleware, paths, context))
            else:
                call = partial(self._call_task, context)
                self._returned = self._call_in_middleware(paths, context, call)
        except BaseException as error:  # Even SystemExit ends only this attempt.
            self._error = error

    async def acall(self) -> None:
        """Instead of `call`, await a task that `is_awaitable`."""
        try:
            paths = backend_of(self.job.backend).settings.middleware
            context = self._context() if paths or self.task.takes_context else None
            self._returned = await self._await_in_middleware(paths, context)
        except BaseException as error:
            self._error = error

    def _context(self) -> Context:
        result = self.result
        return Context(task_result=result, _is_cancelled=self.executor.is_lost, metadata=result.metadata, _attempt=self)

    async def _await_in_middleware(self, paths: tuple[str, ...], context: Any) -> Any:
        args = [context, *self.args] if self.task.takes_context else self.args
        call = partial(self.executor.acall, self.task, args, self.kwargs)
        with current.set(self._current()):
            return await (middleware.awrap(paths, context, call) if paths else call())

    def _call_atomically(self, paths: tuple[str, ...], context: Any) -> Any:
        """Middleware runs outside the transaction, so it can change neither the result nor a committed outcome."""
        returned = None

        def call() -> Succeeded:
            nonlocal returned
            returned = self._call_task(context)
            return self._succeed(returned)

        def transact() -> Any:
            # on_commit() callbacks run when the claim has ended.
            with current.set(CurrentAttempt(origin=origin_of(self.job))):
                committed = self.executor.atomically(call)
                self._committed = self._committed or committed
            return returned

        try:
            return self._call_in_middleware(paths, context, transact) if paths else transact()
        except Exception:
            if not (self._committed and self.executor.finalizes):
                raise
            logger.exception("A middleware failed after job %s was committed; the job is done.", self.job.id)
            return returned

    def _call_task(self, context: Context | None) -> Any:
        args = [context, *self.args] if self.task.takes_context else self.args
        with current.set(self._current()):
            return self.executor.call(self.task, args, self.kwargs)

    def _call_in_middleware(self, paths: tuple[str, ...], context: Context, call: Callable[[], Any]) -> Any:
        with current.set(self._current()):
            return middleware.wrap(paths, context, call)

    def _current(self) -> CurrentAttempt:
        job, database = self.job, self.executor.database
        return CurrentAttempt(
            job.claim,
            database,
            job.task_path,
            job.attempts,
            job.snoozes,
            self._quotas,
            self._holds,
            origin_of(job),
            job.dead_letter is not None and options_of(self.task).atomic,
        )

    def _succeed(self, returned: Any) -> Succeeded:
        if self._quotas.was_refused:
            self._quotas.task_returned()
        self.executor.check_transactions()
        if self._positions:
            self._positions.task_returned()
        return verdict.of_return(self.job, self.task, returned, self._holds)

    # ---- for Context

    @property
    def max_attempts(self) -> int:
        return self.job.max_attempts

    @property
    def dead_letter(self) -> DeadLetter | None:
        return DeadLetter.from_json(self.job.dead_letter)

    def report_progress(self, progress: Progress) -> None:
        object.__setattr__(self.result, "progress", progress)
        self.executor.report_progress(progress)

    def update_job(self, changes: JobChanges, *, at_once: bool, is_checkpoint: bool = False) -> None:
        if not at_once:
            self._positions = self._positions or job_updates.Positions()
            self._positions.check(changes)
        if "metadata" in changes:
            changes = {**changes, "metadata": tenants.with_schema(changes["metadata"], self.schema)}
        columns = job_updates.to_columns(self.task, changes, backend_of(self.job.backend).settings.max_json_bytes)
        if is_checkpoint:
            columns["initial_metadata"] = self.job.metadata or "{}"
        if columns:
            job_updates.write(self._database, self.job.claim, columns)
            self._updated = (self._updated or {}) | columns
            self.job = self.job._replace(max_attempts=columns.get("max_attempts", self.job.max_attempts))

    def dependencies(self) -> results.DependencyResults:
        return results.DependencyResults(self._database, self.job.id, self.job.backend)

    @property
    def _database(self) -> str:
        return self.executor.database or backend_of(self.job.backend).database

    # ---- outcomes

    @property
    def is_simple_success(self) -> bool:
        """Whether `conclude` neither blocks nor runs the project's code."""
        has_more = self._updated or self._positions or self._quotas.was_refused or self._holds
        return type(self._returned) in _PLAIN_TYPES and not has_more

    def conclude(self, backoff: Backoff | None) -> FinishedAttempt:
        """Return the finished attempt, after `call` or `acall`."""
        try:
            if self._error is not None:
                raise self._error
            if self._returned is _NOT_CALLED:  # Another task has cancelled everything in the event loop.
                raise asyncio.CancelledError
            if self._committed is not None:
                return self._finish(self._committed, is_finalized=self.executor.finalizes)
            return self._finish(self._succeed(self._returned))
        except BaseException as error:
            return self._finish(*self._verdict_on(error, backoff))
        finally:
            # The executor refers to the slot's job, which will refer to this attempt: a reference cycle.
            self.executor, self._returned, self._error = DIRECT_EXECUTOR, None, None
            del self.args, self.kwargs, self._quotas  # The attempt is kept until its whole batch has been written.

    def conclude_uncalled(self, error: Exception, backoff: Backoff | None) -> FinishedAttempt:
        """Return the finished attempt, as if the task had raised *error*."""
        self._error = error
        return self.conclude(backoff)

    def _verdict_on(self, error: BaseException, backoff: Backoff | None) -> tuple[Outcome, BaseException]:
        return verdict.of_error(
            self.job,
            self.task,
            error,
            reason=self.executor.reason(),
            backoff=backoff,
            quotas=self._quotas,
            holds=self._holds,
            get_result=lambda: self.result,
        )

    def _finish(
        self, outcome: Outcome, error: BaseException | None = None, is_finalized: bool = False
    ) -> FinishedAttempt:
        if error is not None:
            self._quotas.attempt_failed()
        if self._updated:
            job_updates.repeat_in_test(self._database, self.job.claim, self._updated)
            if isinstance(outcome, Snoozed):  # The reason may quote a secret that the task has just replaced.
                outcome = replace(outcome, reason=without_secrets(outcome.reason, self.job))
        if error is not None and isinstance(outcome, Retried | Failed) and (lines := self.executor.captured_log()):
            outcome = replace(outcome, error=replace(outcome.error, log=lines))
        return FinishedAttempt(self.job, outcome, self, error, time.monotonic() - self.started_at, is_finalized)


def origin_of(job: ClaimedJob) -> Origin | None:
    """Return the origin of the code that runs for *job*, or ``None`` if nothing needs to know it."""
    if not followed_tasks:
        return None
    is_report = job.metadata is not None and REPORTS_ON in job.metadata  # Other jobs' metadata needn't be decoded.
    reports_on = results.decode_metadata(job.metadata).get(REPORTS_ON) if is_report else None
    return Origin(job.id, job.task_path, job.priority, reports_on)
