"""
Decide the outcome of an attempt from what its task returned or raised.

The exception that left the task is not always the cause of the failure. This module finds the cause, such as a timeout,
a quota's refusal or a `Hold` that the task caught. `core.outcomes` then applies the rules for retries to it.
"""

import asyncio
import concurrent.futures
from collections.abc import Callable
from inspect import iscoroutine
from typing import Any

import psycopg
from django.tasks.base import Task

from django_pgqueue.core import outcomes, serialization
from django_pgqueue.core.backoff import Backoff
from django_pgqueue.core.errors import exception_chain, group_members, is_keyboard_interrupt, sanitize_exception
from django_pgqueue.core.job_result import JobResult
from django_pgqueue.core.outcomes import ClaimedJob, ErrorRecord, Failed, Outcome, Released, Retried, Succeeded
from django_pgqueue.core.task_options import options_of
from django_pgqueue.exceptions import (
    DECISIONS,
    Cancel,
    Fail,
    Hold,
    Interruption,
    StoppedByHold,
    TaskTimeout,
    UnstorableResult,
)

from .quota_use import QuotaUse
from .task_settings import backend_of, timeout_message

# What an interrupted task may raise: the interruption itself, asyncio's cancellation, or psycopg's error for a
# cancelled statement or a closed connection.
_INTERRUPTION_ERRORS = (
    Interruption,
    asyncio.CancelledError,
    concurrent.futures.CancelledError,
    psycopg.OperationalError,
)
_FINAL = (Hold, Fail, Cancel, Interruption)  # What a task may raise instead of a `Hold` that it has caught.


class _Unstorable(Exception):
    """The task's return value cannot be stored. ``__cause__`` is the serialization error."""


def of_return(job: ClaimedJob, task: Task, returned: Any, holds: dict[str, str]) -> Succeeded:
    """Return the outcome of a *task* that has returned, or raise an exception to pass to `of_error`."""
    if holds:  # The task has caught the exception, and left that effect out.
        raise _caught_hold(holds)
    if returned is None:
        return Succeeded(job.claim)
    if iscoroutine(returned):
        returned.close()
        raise _Unstorable from TypeError(
            f"The task returned the coroutine {returned.__qualname__}() without awaiting it, so it never ran. "
            "A decorator between @task and an async function must use async def and await."
        )
    typed, max_bytes = options_of(task).keeps_types, backend_of(job.backend).settings.max_json_bytes
    try:
        encoded = serialization.encode_return_value(returned, typed=typed, max_bytes=max_bytes)
    except Exception as error:
        raise _Unstorable from error
    return Succeeded(job.claim, *encoded)


def of_error(
    job: ClaimedJob,
    task: Task,
    error: BaseException,
    *,
    reason: type[Interruption] | None,
    backoff: Backoff | None,
    quotas: QuotaUse,
    holds: dict[str, str],
    get_result: Callable[[], JobResult],
) -> tuple[Outcome, BaseException]:
    """
    Return the outcome of a *task* that has raised *error*, and the exception to report.

    *reason* is the interruption that the worker sent, if any. *backoff* applies if the task has none of its own.
    *quotas* and *holds* are those of `CurrentAttempt`.
    """
    if type(error) is _Unstorable:  # A retry would return the same value.
        assert error.__cause__ is not None
        error = sanitize_exception(error.__cause__)
        record = ErrorRecord.plain(UnstorableResult, ErrorRecord.of(error).message)
        return Failed(job.claim, record), error
    if type(error) is StoppedByHold and error.__cause__ is not None:
        error = error.__cause__
    error = sanitize_exception(error)
    if is_keyboard_interrupt(error):
        raise error
    options = options_of(task)
    refusal = quotas.task_raised()
    if refusal and reason is None and not isinstance(outcomes.deciding_error(error, options), DECISIONS):
        error = refusal  # A quota refused some calls, which probably caused this error.
    if holds and reason is None and not isinstance(outcomes.deciding_error(error, options), _FINAL):
        error = _caught_hold(holds)  # The task has caught it, and no retry could perform that effect.
    interruption = _interruption_behind(error, reason)
    if interruption is TaskTimeout:
        error = _as_timeout(error, timeout_message(task, job.backend))
    backoff = backoff if options.backoff is None else options.backoff
    outcome = outcomes.outcome_for_error(job, error, interruption, backoff, get_result, options)
    if isinstance(outcome, Released) and job.max_attempts == 1 and not reason and quotas.gave_way:
        outcome = outcomes.Snoozed(job.claim, 0.0)  # It has no refunds, but this acquire may snooze it.
    is_failure = isinstance(outcome, Retried | Failed)  # Error trackers get all members of a group.
    return outcome, error if is_failure else outcomes.deciding_error(error, options)


def _caught_hold(holds: dict[str, str]) -> Hold:
    key, text = next(iter(holds.items()))
    return Hold(text, key)


def _interruption_behind(error: BaseException, reason: type[Interruption] | None) -> type[Interruption] | None:
    """Return the interruption that caused *error*, or ``None`` if the error is the task's own."""
    members = [each for each in group_members(error) if not isinstance(each, DECISIONS)]
    if not members:  # A task may catch the interruption and choose its own outcome.
        return None
    if reason is None:  # Atomic tasks, `once` and `Quota` raise one without having been interrupted.
        reason = next((type(each) for each in members if isinstance(each, Interruption)), None)
    # The interruption may be deeper in the chain, such as when a rollback fails after a cancelled statement.
    links = (link for each in (error, *members) for link in exception_chain(each))
    return reason if any(isinstance(link, _INTERRUPTION_ERRORS) for link in links) else None


def _as_timeout(error: BaseException, message: str) -> TaskTimeout:
    """Return a `TaskTimeout` with *message*, which either replaces *error* or is caused by it."""
    timeout = TaskTimeout(message)
    if isinstance(error, TaskTimeout):
        timeout.__traceback__, timeout.__cause__ = error.__traceback__, error.__cause__
    else:
        timeout.__cause__ = error
    return timeout
