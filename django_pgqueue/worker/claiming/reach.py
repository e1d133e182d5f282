"""
How far back a child looks below its floors, and what it does about the rest.

Jobs that commit late are rarely old. So once it takes long to walk over dead entries, a look reaches back some seconds
only, as far as that is cheap. What is older is looked at behind it, a piece at a time, from new to old and again.
"""

import time

from .pauses import BUSY_FACTOR, SHORTEST_BUSY_PAUSE_SECONDS

CHEAP_SECONDS = 0.004  # of walking; after such a look the next may reach further
DEAR_SECONDS = 0.008  # of walking; after two such looks in a row the next reaches less far
SHORTEST_REACH_SECONDS = 1.0
GROWTH = 4.0  # a reach, or a piece, changes by this factor at most
GROW_AGAIN_SECONDS = 30.0  # after a look that reached too far
PIECE_SECONDS = 0.02  # of walking; a piece is made as wide as this allows

INFINITY = float("inf")


def is_dear(walking_seconds: float) -> bool:
    """Whether a look walked over so many dead entries that others should be spared that."""
    return walking_seconds > DEAR_SECONDS


class Reach:
    """
    For one control loop. *share* is the number of children that look for jobs in one worker.

    *seconds* is how far before now a look begins; ``inf`` while it may walk over all there is.
    """

    def __init__(self, share: int = 1) -> None:
        self.seconds = INFINITY
        self._share = share
        self._was_dear = False  # the last look
        self._may_grow_at = 0.0  # monotonic
        self._piece_until: float | None = None  # by the database's clock; None for a piece that begins at the reach
        self._piece_width = SHORTEST_REACH_SECONDS
        self._next_piece_at = 0.0  # monotonic

    @property
    def is_limited(self) -> bool:
        return self.seconds < INFINITY

    def looked(self, walking_seconds: float, age_of_oldest: float) -> None:
        """
        Learn from a look that took *walking_seconds* to walk over entries.

        *age_of_oldest* is the seconds since the oldest moment at which there ever was a job. A reach that goes back
        further becomes unlimited.
        """
        now = time.monotonic()
        was_dear, self._was_dear = self._was_dear, is_dear(walking_seconds)
        if was_dear and self._was_dear:
            shorter = SHORTEST_REACH_SECONDS if self.seconds == INFINITY else self.seconds / GROWTH
            self.seconds = max(shorter, SHORTEST_REACH_SECONDS)
            self._may_grow_at = now + GROW_AGAIN_SECONDS
        elif walking_seconds < CHEAP_SECONDS and now > self._may_grow_at:
            self.seconds *= GROWTH
            if self.seconds > age_of_oldest:
                self.seconds = INFINITY

    # ---- the pieces behind

    def is_piece_due(self) -> bool:
        """Whether there is something that looks do not reach, and it is time to look at the next piece of it."""
        return self.is_limited and time.monotonic() >= self._next_piece_at

    def next_piece(self, now: float, oldest: float) -> tuple[float, float]:
        """Return where the next piece begins and ends. These and the arguments are moments of the database's clock."""
        until = now - self.seconds if self._piece_until is None else self._piece_until
        since = until - self._piece_width
        return (since if since > oldest else -INFINITY), until

    def looked_at_piece(self, since: float, took: float, walking_seconds: float) -> None:
        """Learn from the look at a piece that began at *since*, and *took* so many seconds, with walking and all."""
        self._piece_until = None if since == -INFINITY else since
        self._piece_width *= max(min(PIECE_SECONDS / max(walking_seconds, 1e-6), GROWTH), 1 / GROWTH)
        pause = max(SHORTEST_BUSY_PAUSE_SECONDS, BUSY_FACTOR / 2 * took)
        self._next_piece_at = time.monotonic() + self._share * pause
