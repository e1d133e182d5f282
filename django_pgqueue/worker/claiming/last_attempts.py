"""
Limit the jobs on their last attempt that a child holds to one per slot.

If the whole worker is lost, nothing shows which of its jobs had started, so all of those become dead letters. The
limit includes the jobs that slots have just taken, because their tasks may not have been called yet.

A claim's size is chosen before its jobs are known. The child therefore sizes it by the last claim, and releases any
surplus with its next transaction. A child that finds no last attempts is not limited at all.
"""

from collections import deque
from collections.abc import Sequence
from math import inf

from django_pgqueue.core.outcomes import ClaimedJob


class LastAttempts:
    """*unfinished* is always the number of jobs that are running or waiting for one of the *slots*."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._kept_count = 0  # Kept jobs are numbered in order, so this is the number of the next.
        self._positions: deque[int] = deque()  # the numbers of the last attempts that may be unfinished
        self._safe_size = inf  # of a claim that is unlikely to have more last attempts than there are slots

    def max_claim(self, unfinished: int) -> float:
        """Return the most jobs to claim now. It is never less than the number of free slots."""
        room = self._room(unfinished)
        if 2 * room < self._slots:  # Wait for more room, because a small claim costs as much as a large one.
            return max(self._slots - unfinished, 0)
        return self._safe_size * room / self._slots

    def keep(self, jobs: Sequence[ClaimedJob], unfinished: int) -> int:
        """Record a claim of *jobs*. Return how many of the first to keep, which is at least one."""
        last = [index for index, job in enumerate(jobs) if job.attempts >= job.max_attempts]
        room = max(self._room(unfinished), 1)
        has_surplus = len(last) > room
        count = last[room] if has_surplus else len(jobs)  # The surplus starts at the first one that doesn't fit.
        self._positions.extend(self._kept_count + index for index in last[:room])
        self._kept_count += count
        self._safe_size = self._next_safe_size(len(jobs), last, has_surplus=has_surplus)
        return count

    def _next_safe_size(self, claimed: int, last: list[int], *, has_surplus: bool) -> float:
        """Estimate it from a claim of *claimed* jobs, of which those at the indexes *last* were last attempts."""
        if not last:
            return max(self._safe_size, 2 * claimed)
        # A surplus may be the beginning of a mailing, so the jobs before it say nothing about the next claim.
        jobs_per_last_attempt = (claimed - last[0] if has_surplus else claimed) / len(last)
        return self._slots * max(jobs_per_last_attempt / 2, 1)  # Half, because their spacing varies.

    def _room(self, unfinished: int) -> int:
        """Return how many more last attempts may be held. Jobs start in order, so only the newest ones count."""
        while self._positions and self._positions[0] < self._kept_count - unfinished:
            self._positions.popleft()
        return self._slots - len(self._positions)
