"""
When a child may look for jobs below its floors: a look is paid for with a pause many times as long as it took.

An idle child waits 20 times as long before it looks again, a busy one 100 times. So looks take a twentieth of a
child's time at most, however many dead entries there are to walk over.
"""

import time

IDLE_FACTOR = 20
BUSY_FACTOR = 100
SHORTEST_IDLE_PAUSE_SECONDS = 0.004
SHORTEST_BUSY_PAUSE_SECONDS = 0.1

FREE_SECONDS = 0.002  # a look takes about this long when there is nothing to walk over, and this part is not paid for
DEAREST_SECONDS = 0.25  # what took longer is paid for as if it had taken this: the machine may have stood still


class LookPauses:
    """
    For one control loop. *share* is the number of children that look for jobs in one worker.

    Each child pauses as many times longer as there are children, so that together they look as often as one would.
    """

    def __init__(self, share: int = 1) -> None:
        self._share = share
        self._may_look_at = 0.0  # monotonic, as the next
        self._must_look_at = 0.0
        self._last_took = 0.0

    def may_look(self) -> bool:
        """Whether the pause of an idle child is over."""
        return time.monotonic() >= self._may_look_at

    def must_look(self) -> bool:
        """Whether also a busy child should look: a band may be new, or a job have come late."""
        return time.monotonic() >= self._must_look_at

    @property
    def soon_at(self) -> float:
        """When to look after a claim that has perhaps left jobs, monotonic. If no look is allowed then, claim again."""
        return min(self._may_look_at, time.monotonic() + self._share * SHORTEST_IDLE_PAUSE_SECONDS)

    @property
    def later_at(self) -> float:
        """When to look after a claim that has probably left no jobs, monotonic. A look is allowed then."""
        return max(self._may_look_at, time.monotonic() + self._share * SHORTEST_IDLE_PAUSE_SECONDS)

    def looked(self, seconds: float) -> None:
        """Begin a pause after a look that took so many *seconds*."""
        now = time.monotonic()
        self._may_look_at = now + self._share * SHORTEST_IDLE_PAUSE_SECONDS
        self._must_look_at = now + self._share * SHORTEST_BUSY_PAUSE_SECONDS
        # The shorter of two looks counts, because a single one may be slow by accident.
        self.lengthen(min(seconds, self._last_took))
        self._last_took = seconds

    def lengthen(self, seconds: float) -> None:
        """Let the pause pay for something that took so many *seconds*."""
        now = time.monotonic()
        paid_for = min(max(seconds - FREE_SECONDS, 0.0), DEAREST_SECONDS)
        self._may_look_at = max(self._may_look_at, now + self._share * IDLE_FACTOR * paid_for)
        self._must_look_at = max(self._must_look_at, now + self._share * BUSY_FACTOR * paid_for)
