"""
Retry delays that separate jobs which keep dying with the same process.

If one job kills its process on every attempt, retries that start together die together, until all are dead letters.
Nobody knows which job is the cause, but any job that has more attempts left than the cause outlives it. So the jobs
start one after another, and each waits long enough for those before it to crash without it.

Only *repeaters* wait: jobs that have been lost before. A single crash, as in a deploy, delays nothing.

For example, A, B and C have five attempts and a constant delay of 60 seconds. B kills its process after 10 seconds, so
a turn takes 1.5 * 10 + 5 = 20 seconds. A and C take much longer.

    Crash   Jobs lost   Attempts left   Delays              Reason
    1       A, B, C     4               60 for all          None has been lost before.
    2       A, B, C     3               A 60, B 80, C 100   They take turns, so C misses the next crash.
    3       A, B        2               B 60, A 80          The order is reversed, so A misses the next one.

Now A and C have each missed one of B's attempts, so they still have one when B becomes a dead letter. That took four
crashes, which is why the jobs need four attempts.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import pairwise
from typing import NamedTuple

from .backoff import MAX_DELAY_SECONDS, default_without_jitter

TURN_MARGIN = 1.5  # A job may take longer to kill its process the next time.
TURN_PAUSE_SECONDS = 5.0  # for polling, and for the process to be replaced
MAX_ADDED_SECONDS = 3600.0
MAX_TURNS = int(MAX_ADDED_SECONDS / TURN_PAUSE_SECONDS)  # No more of them fit.

Turns = dict[int, float]  # retry delays in seconds, by job id
UsualDelay = Callable[[int], float]  # the seconds after the attempt with a given number


class LostAttempt(NamedTuple):
    """Attempt *number* of a job, lost with its process after *seconds*. *is_repeat* if an earlier one was lost too."""

    job_id: int
    number: int
    attempts_left: int
    seconds: float
    is_repeat: bool


def take_turns(constant: float | None, lost: Collection[LostAttempt]) -> Turns:
    """
    Return the delays of the jobs that take turns after one process has *lost* their attempts.

    The usual delay is *constant*, or else the default. To jobs that are not in the result, `delay_after_loss` applies.
    The result has no jitter and doesn't depend on the order of *lost*, so separate recoveries agree on it.
    """

    def usual_delay(attempt: int) -> float:
        return default_without_jitter(attempt) if constant is None else constant

    if not (repeaters := _repeaters_in_order(lost)):
        return {}
    newcomers = _newcomers_ahead_of(repeaters[0], lost)
    order = newcomers[:1] + repeaters  # Newcomers start together, so waiting for the first one covers them all.
    if len(order) == 1:
        return {}
    delays = _one_after_another(order, _turn_seconds(newcomers + repeaters), usual_delay)
    if any(delays[each.job_id] - usual_delay(each.number) > MAX_ADDED_SECONDS for each in repeaters):
        delays = _spread_evenly(repeaters, usual_delay)
    return {each.job_id: min(delays[each.job_id], MAX_DELAY_SECONDS) for each in repeaters}


def _repeaters_in_order(lost: Collection[LostAttempt]) -> list[LostAttempt]:
    """
    Return the jobs that were lost before and will be retried, those with the most attempts left first.

    The order among equals is reversed each time, so that within two attempts, each job starts after each of the others.
    """
    repeaters = [each for each in lost if each.is_repeat and each.number > 1 and each.attempts_left > 0]
    return sorted(repeaters, key=lambda job: (-job.attempts_left, job.job_id if job.attempts_left % 2 else -job.job_id))


def _newcomers_ahead_of(repeater: LostAttempt, lost: Collection[LostAttempt]) -> list[LostAttempt]:
    """
    Return the jobs on their first attempt that have more attempts left than *repeater*, those with the most first.

    They keep their usual delay. But one of them may be the cause, and would outlive the repeaters unless those wait.
    """
    newcomers = [each for each in lost if each.number == 1 and each.attempts_left > repeater.attempts_left]
    return sorted(newcomers, key=lambda each: -each.attempts_left)


def _turn_seconds(jobs: Collection[LostAttempt]) -> float:
    """Return the time within which the process dies again, if one of the *jobs* is the cause."""
    return TURN_MARGIN * max(each.seconds for each in jobs) + TURN_PAUSE_SECONDS


def _one_after_another(order: Sequence[LostAttempt], turn_seconds: float, usual_delay: UsualDelay) -> Turns:
    """Delay each job until the one before it, if that kept crashing, would have fewer attempts left."""
    delays = {each.job_id: usual_delay(each.number) for each in order}
    for before, job in pairwise(order):
        spare_attempts = min(before.attempts_left - job.attempts_left, MAX_TURNS)
        retry_seconds = sum(usual_delay(before.number + 1 + index) + turn_seconds for index in range(spare_attempts))
        delays[job.job_id] = max(delays[job.job_id], delays[before.job_id] + turn_seconds + retry_seconds)
    return delays


def _spread_evenly(repeaters: Sequence[LostAttempt], usual_delay: UsualDelay) -> Turns:
    """Divide MAX_ADDED_SECONDS among the *repeaters*. Those with few attempts can't outwait the rest, and go first."""
    step = MAX_ADDED_SECONDS / max(len(repeaters) - 1, 1)
    return {
        job.job_id: usual_delay(job.number) + min(position * step, MAX_ADDED_SECONDS)
        for position, job in enumerate(sorted(repeaters, key=lambda each: each.attempts_left))
    }
