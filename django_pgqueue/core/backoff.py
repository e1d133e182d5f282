"""
The retry delay: how long a job waits before its next attempt.

After a failed attempt, the first of these that is set decides:

    1. the delay of the `Retry` that the task raised
    2. the task's ``backoff``
    3. the backend's ``BACKOFF`` option
    4. the default: 15 seconds, multiplied by four for each further attempt and capped at one hour

The default adds 0 to 20% of jitter, so that jobs that failed together are not retried together. Every delay is clamped
to the range from zero to MAX_DELAY_SECONDS.

This module only computes delays. `core.outcomes` decides whether a job is retried, and `db.finalize` stores the delay
as the job's ``available_at``.
"""

import random
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from inspect import iscoroutinefunction
from numbers import Real
from typing import Any

from django_pgqueue.exceptions import Retry

FIRST_DELAY_SECONDS = 15.0
MULTIPLIER = 4
LONGEST_DELAY_SECONDS = 3600.0
JITTER = 0.2
MAX_DELAY_SECONDS = 366 * 24 * 3600.0
UNKNOWN_TASK_DELAY_SECONDS = 30.0
MAX_UNKNOWN_TASK_DELAY_SECONDS = 600.0  # also how far ahead the health check searches for these jobs

Delay = float | Decimal | timedelta | None
Backoff = float | Decimal | timedelta | Callable[[Any, Any], Delay]  # called with the exception and the TaskResult


def default_delay(attempt: int) -> float:
    """Return the default delay in seconds after failed attempt number *attempt*, counted from 1."""
    steps = min(max(attempt - 1, 0), 20)  # reaches the cap without overflowing a float
    delay = min(FIRST_DELAY_SECONDS * MULTIPLIER**steps, LONGEST_DELAY_SECONDS)
    return delay * (1 + random.uniform(0, JITTER))


def seconds(delay: float | Decimal | timedelta) -> float:
    """
    Convert *delay* to seconds, clamped to the range from 0 to MAX_DELAY_SECONDS.

    Raises ``TypeError`` unless it is a number or a ``timedelta``, and ``ValueError`` for NaN.
    """
    if isinstance(delay, timedelta):
        delay = delay.total_seconds()
    elif isinstance(delay, Decimal):
        delay = float(delay)
    if isinstance(delay, bool) or not isinstance(delay, Real):
        raise TypeError(f"A delay must be seconds or a timedelta, not {delay!r}.")
    if delay != delay:
        raise ValueError("A delay must be a number of seconds, not NaN.")
    return float(min(max(delay, 0), MAX_DELAY_SECONDS))


def is_backoff(value: object) -> bool:
    """Return whether *value* is a valid backoff: non-negative seconds or ``timedelta``, or a synchronous callable."""
    if callable(value):
        return not iscoroutinefunction(value)
    try:
        seconds(value)  # type: ignore[arg-type]
    except (TypeError, ValueError):
        return False
    return not (value < timedelta(0) if isinstance(value, timedelta) else value < 0)  # type: ignore[operator]


def delay_after_error(rule: Backoff | None, attempt: int, error: BaseException, task_result: Any) -> float | None:
    """
    Return the delay in seconds after *error* failed attempt number *attempt*, or ``None`` if the job is not retried.

    *rule* is the backoff of the task or the backend, or ``None`` for the default. A callable is called as ``rule(error,
    task_result)`` and returns seconds, a ``timedelta`` or ``None``. Its exceptions propagate. The signature follows the
    proposal for retries in Django's Tasks framework.
    """
    if isinstance(error, Retry) and error.delay is not None:
        return seconds(error.delay)
    if rule is None:
        return default_delay(attempt)
    delay = rule(error, task_result) if callable(rule) else rule
    return None if delay is None else seconds(delay)


def delay_after_loss(constant: float | None, attempt: int) -> float:
    """
    Return the delay in seconds after attempt number *attempt* was lost with its process: *constant*, or the default.

    A callable backoff does not apply, because there is no exception to pass to it.
    """
    return default_delay(attempt) if constant is None else constant


def unknown_task_delay(releases: int) -> float:
    """Return the delay in seconds for a job whose task is unknown. It doubles with each of the job's *releases*."""
    return min(UNKNOWN_TASK_DELAY_SECONDS * 2 ** min(releases, 10), MAX_UNKNOWN_TASK_DELAY_SECONDS)


def constant_seconds(rule: Backoff | None) -> float | None:
    """Return *rule* in seconds if it is a constant delay, otherwise ``None``."""
    return None if rule is None or callable(rule) else seconds(rule)
