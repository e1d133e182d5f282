"""
The retry delay: how long a job waits before its next attempt.

After a failed attempt, the first of these that is set decides:

    1. the delay of the `Retry` that the task raised
    2. the task's ``backoff``
    3. the backend's ``BACKOFF`` option
    4. the default: 15 seconds, multiplied by four for each further attempt and capped at one hour

The default adds 0 to 20% of jitter, so that jobs that failed together are not retried together. Every delay is clamped
to the range from zero to MAX_DELAY_SECONDS. Jobs that keep dying with the same process wait longer; see `take_turns`.

This module only computes delays. `core.outcomes` decides whether a job is retried, and `db.finalize` stores the delay
as the job's ``available_at``.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Collection
from datetime import UTC, datetime
from inspect import iscoroutinefunction
from itertools import pairwise
from typing import Any, NamedTuple

from django_pgqueue.compat import TaskResult
from django_pgqueue.exceptions import Retry

from .parsing import Duration, is_unix_time, parse_duration

FIRST_DELAY_SECONDS = 15.0
MULTIPLIER = 4
LONGEST_DELAY_SECONDS = 3600.0
JITTER = 0.2
MAX_DELAY_SECONDS = 366 * 24 * 3600.0
TURN_MARGIN = 1.5  # A job may take longer to kill its process the next time.
TURN_PAUSE_SECONDS = 5.0  # for polling, and for the process to be replaced
MAX_TURN_WAIT_SECONDS = 3600.0
MAX_TURNS = int(MAX_TURN_WAIT_SECONDS / TURN_PAUSE_SECONDS)  # No more of them fit.
UNKNOWN_TASK_DELAY_SECONDS = 30.0
MAX_UNKNOWN_TASK_DELAY_SECONDS = 600.0  # also how far ahead the health check searches for these jobs

Delay = Duration | None
Delays = list[Any] | tuple[Duration, ...]  # a list[int] is not a list[Duration]
Backoff = Duration | Delays | Callable[[Any, Any], Delay]  # called with the exception and the TaskResult


class DoublingDelay:
    """A delay in seconds that starts at *first* and doubles after each failure, up to *longest*."""

    def __init__(self, first: float, longest: float = math.inf) -> None:
        self._first = first
        self._longest = longest
        self._failures = 0

    def after(self, failures: int) -> float:
        """Return the delay that follows this many earlier *failures*, for callers that count them elsewhere."""
        return min(self._first * 2 ** min(failures, 64), self._longest)

    @property
    def seconds(self) -> float:
        """What `next` will return."""
        return self.after(self._failures)

    def next(self) -> float:
        """Count a failure, and return the delay that follows it."""
        self._failures += 1
        return self.after(self._failures - 1)

    def reset(self) -> None:
        self._failures = 0


def default_delay(attempt: int) -> float:
    """Return the default delay in seconds after failed attempt number *attempt*, counted from 1."""
    return _without_jitter(attempt) * (1 + random.uniform(0, JITTER))


def _without_jitter(attempt: int) -> float:
    steps = min(max(attempt - 1, 0), 20)  # reaches the cap without overflowing a float
    return min(FIRST_DELAY_SECONDS * MULTIPLIER**steps, LONGEST_DELAY_SECONDS)


def seconds(delay: Duration, name: str = "A delay") -> float:
    """Convert *delay* to seconds, clamped to the range from 0 to MAX_DELAY_SECONDS. See `parse_duration`."""
    return min(max(parse_duration(delay, name, minimum=-math.inf, maximum=math.inf), 0.0), MAX_DELAY_SECONDS)


def seconds_until(when: Duration | datetime) -> float:
    """Like `seconds`, but also accept a point in time. A naive one is local time, like ``datetime.now()``."""
    if isinstance(when, datetime):
        return seconds(when - datetime.now(None if when.utcoffset() is None else UTC))
    if is_unix_time(when):
        raise ValueError(f"The delay {when!r:.80} looks like a Unix time. For a point in time, pass a datetime.")
    return seconds(when)


def is_backoff(value: object) -> bool:
    """Return whether *value* is a duration that is not negative, a list of these, or a synchronous callable."""
    if callable(value):
        return not iscoroutinefunction(value)
    try:
        for delay in value if isinstance(value, list | tuple) and value else [value]:
            parse_duration(delay, maximum=math.inf)
    except ValueError:
        return False
    return True


def delay_after_error(
    rule: Backoff | None, attempt: int, error: BaseException, task_result: TaskResult
) -> float | None:
    """
    Return the delay in seconds after *error* failed attempt number *attempt*, or ``None`` if the job is not retried.

    *rule* is the backoff of the task or the backend, or ``None`` for the default. The last delay of a list repeats. A
    callable is called as ``rule(error, task_result)`` and returns a duration or ``None``. Its exceptions propagate. The
    signature follows the proposal for retries in Django's Tasks framework.
    """
    if isinstance(error, Retry) and error.delay is not None:
        return seconds_until(error.delay)
    if rule is None:
        return default_delay(attempt)
    if isinstance(rule, list | tuple):
        return seconds(rule[min(attempt, len(rule)) - 1])
    if not callable(rule):
        return seconds(rule)
    return None if (delay := rule(error, task_result)) is None else seconds_until(delay)


def delay_after_loss(constant: float | None, attempt: int) -> float:
    """
    Return the delay in seconds after attempt number *attempt* was lost with its process: *constant*, or the default.

    A callable backoff does not apply, because there is no exception to pass to it.
    """
    return default_delay(attempt) if constant is None else constant


class LostAttempt(NamedTuple):
    """Attempt *number* of a job, lost with its process after *seconds*. *is_repeat* if an earlier one was lost too."""

    job_id: int
    number: int
    attempts_left: int
    seconds: float
    is_repeat: bool


def take_turns(constant: float | None, lost: Collection[LostAttempt]) -> dict[int, float]:
    """
    Return the delays in seconds, by job id, of the jobs that take turns after one process has *lost* their attempts.

    If one job kills its process on every attempt, retries that start together die together. A job survives once it has
    more attempts left than that one, which is unknown. So each job waits until that would be so for the jobs before it.
    The order among equals is reversed each time, so that within two attempts, each job starts after each of the others.

    If that would add more than MAX_TURN_WAIT_SECONDS, the jobs are spread over that time instead, and those with the
    fewest attempts left go first. To jobs that are not in the result, `delay_after_loss` applies.

    The result has no jitter and doesn't depend on the order of *lost*, so separate recoveries agree on it.
    """

    def usual_delay(attempt: int) -> float:
        return _without_jitter(attempt) if constant is None else constant

    suspects = _suspects(lost)
    if not suspects:
        return {}
    suspects.sort(key=lambda each: (-each.attempts_left, each.job_id if each.attempts_left % 2 else -each.job_id))
    # A job on its first attempt keeps its delay, but may be the cause too.
    newcomers = [each for each in lost if each.number == 1 and each.attempts_left > suspects[0].attempts_left]
    order = sorted(newcomers, key=lambda each: each.attempts_left)[-1:] + suspects
    if len(order) == 1:
        return {}

    turn = TURN_MARGIN * max(each.seconds for each in newcomers + suspects) + TURN_PAUSE_SECONDS
    delays = {each.job_id: usual_delay(each.number) for each in order}
    for before, job in pairwise(order):
        spare_attempts = min(before.attempts_left - job.attempts_left, MAX_TURNS)
        retries = sum(usual_delay(before.number + 1 + index) + turn for index in range(spare_attempts))
        delays[job.job_id] = max(delays[job.job_id], delays[before.job_id] + turn + retries)

    if any(delays[each.job_id] - usual_delay(each.number) > MAX_TURN_WAIT_SECONDS for each in suspects):
        step = MAX_TURN_WAIT_SECONDS / max(len(suspects) - 1, 1)
        for position, job in enumerate(sorted(suspects, key=lambda each: each.attempts_left)):
            delays[job.job_id] = usual_delay(job.number) + min(position * step, MAX_TURN_WAIT_SECONDS)
    return {each.job_id: min(delays[each.job_id], MAX_DELAY_SECONDS) for each in suspects}


def _suspects(lost: Collection[LostAttempt]) -> list[LostAttempt]:
    """Return the retries that were lost again, or on the same attempt as another. One crash may be an accident."""
    retries = [each for each in lost if each.number > 1 and each.attempts_left > 0]
    counts = Counter(each.number for each in retries)
    return [each for each in retries if each.is_repeat or counts[each.number] > 1]


def unknown_task_delay(releases: int) -> float:
    """Return the delay in seconds for a job whose task is unknown. It doubles with each of the job's *releases*."""
    return DoublingDelay(UNKNOWN_TASK_DELAY_SECONDS, MAX_UNKNOWN_TASK_DELAY_SECONDS).after(releases)


def constant_seconds(rule: Backoff | None) -> float | None:
    """Return *rule* in seconds if it is a constant delay, otherwise ``None``."""
    return None if rule is None or callable(rule) or isinstance(rule, list | tuple) else seconds(rule)
