"""
How a child finds the jobs that its claims do not meet: it *looks* for them, now and then.

A look asks for the first pending job of each known band, also below its floor (`floors`), and for bands that are not
known. How often it may do so, and how far back, depends on how long that takes (`pauses`, `reach`).

When a child may look for jobs below its floors: a look is paid for with a pause many times as long as it took.

An idle child waits 20 times as long before it looks again, a busy one 100 times. So looks take a twentieth of a
child's time at most, however many dead entries there are to walk over.

How far back a child looks below its floors, and what it does about the rest.

Jobs that commit late are rarely old. So once it takes long to walk over dead entries, a look reaches back some seconds
only, as far as that is cheap. What is older is looked at behind it, a piece at a time, from new to old and again.
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import Connection
from django_pgqueue.db.scan import ScanResult, ScanWindow, scan_windows

from .admission_checks import Lanes
from .cursors import Floors

# A band that has been empty for this long is forgotten.
FORGET_SECONDS = 2.0
FORGET_DEAR_SECONDS = 600.0  # the same while looks are dear, because finding the band again would be dear, too
MEASURE_AGAIN_SECONDS = 10.0

INFINITY = float("inf")


class Looks:
    """
    For one control loop.

    *share* is the number of children that look for jobs in one worker. *left_out* returns the ids of jobs that are not
    to be seen.
    """

    def __init__(self, queues: Queues, share: int = 1, left_out: Callable[[], Collection[int]] = tuple) -> None:
        self.floors = Floors(share)
        self.admission_checker = Lanes(self.floors.clock, queues)
        self.pauses = LookPauses(share)
        self._lookback = Reach(share)
        self._queues = self._served = queues
        self._left_out = left_out
        self._fixed_seconds = 0.0  # what a look takes that walks over nothing
        self._measure_at = 0.0  # monotonic; when that may be measured again

    def set_pauses(self, paused: Collection[str]) -> None:
        """Find no jobs of the queues *paused*, and know nothing of them; of all others that are served find them."""
        self._queues = replace(self._served, excluded=(*self._served.excluded, *paused))
        self.admission_checker.queues = self._queues
        self.floors.forget_queues(paused)

    def claimed(self, jobs: Sequence[ClaimedJob], wanted: int, took: float) -> None:
        """Learn from a claim of *wanted* jobs, which *took* so many seconds and got *jobs*, in the order of `claim`."""
        if self.floors.are_lowered:
            # Because of the last look, this claim has walked over as many entries as the look.
            self.pauses.lengthen(took)
        self.floors.claimed(jobs, wanted)

    def scan(self, connection: Connection, *, everywhere: bool = False) -> bool:
        """
        Look for new bands, and for the first job of each: below all floors if *everywhere*, else as far as is cheap.

        Return whether a job was seen that may run now.
        """
        floors = self.floors
        began = time.monotonic()
        since = -INFINITY if everywhere else floors.clock.now() - self._lookback.seconds
        seen = self._sweep(
            connection,
            [
                ScanWindow(queue_range.queue_name, queue_range.priority, min(since, queue_range.cursor_at))
                for queue_range in floors.known
            ],
        )
        took = time.monotonic() - began
        floors.clock.set(seen.clock)
        self.admission_checker.learn(seen)
        walking_seconds = self._walking_seconds(connection, took)
        are_dear = is_dear(walking_seconds)
        forget_after = FORGET_DEAR_SECONDS if are_dear or self._lookback.is_limited else FORGET_SECONDS
        floors.learn(seen, are_entries_dear=are_dear, forget_after=forget_after)
        if not everywhere:
            self._lookback.looked(walking_seconds, floors.clock.now() - floors.oldest)
        self.pauses.looked(took)
        return floors.any_due()

    def look_behind(self, connection: Connection) -> bool:
        """
        Look at the next piece of what looks do not reach, if there is any and it is time to.

        Return whether a job was found that no claim would have met.
        """
        if not self._lookback.is_piece_due():
            return False
        floors = self.floors
        began = time.monotonic()
        since, until = self._lookback.next_piece(floors.clock.now(), floors.oldest)
        seen = self._sweep(
            connection,
            [ScanWindow(queue_range.queue_name, queue_range.priority, since, until) for queue_range in floors.known],
        )
        are_below = [floors.lower(found) for found in seen.ranges]
        took = time.monotonic() - began
        self._lookback.looked_at_piece(since, took, self._walking_seconds(connection, took))
        return any(are_below)

    def _sweep(self, connection: Connection, parts: Sequence[ScanWindow]) -> ScanResult:
        queues = self._queues
        return scan_windows(
            connection,
            parts,
            queues.names_to_scan,
            queues.excluded,
            self._left_out(),
            checks_since=self.admission_checker.since,
        )

    def _walking_seconds(self, connection: Connection, took: float) -> float:
        """
        Return how many of the seconds that a look *took* were spent on walking over entries.

        The rest does not depend on how far it reaches: the way to the database, and the number of bands. That part is
        measured now and then by a look at nothing.
        """
        self._fixed_seconds = min(self._fixed_seconds, took)
        now = time.monotonic()
        if is_dear(took - self._fixed_seconds) and now >= self._measure_at:
            self._measure_at = now + MEASURE_AGAIN_SECONDS
            nothing = [
                ScanWindow(queue_range.queue_name, queue_range.priority, since=INFINITY)
                for queue_range in self.floors.known
            ]
            self._sweep(connection, nothing)
            self._fixed_seconds = min(time.monotonic() - now, took)
        return took - self._fixed_seconds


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


CHEAP_SECONDS = 0.004  # of walking; after such a look the next may reach further
DEAR_SECONDS = 0.008  # of walking; after two such looks in a row the next reaches less far
SHORTEST_REACH_SECONDS = 1.0
GROWTH = 4.0  # a reach, or a piece, changes by this factor at most
GROW_AGAIN_SECONDS = 30.0  # after a look that reached too far
PIECE_SECONDS = 0.02  # of walking; a piece is made as wide as this allows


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
        self._next_slice_at = 0.0  # monotonic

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
        return self.is_limited and time.monotonic() >= self._next_slice_at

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
        self._next_slice_at = time.monotonic() + self._share * pause
