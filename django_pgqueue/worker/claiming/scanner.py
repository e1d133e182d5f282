"""
How a child finds the jobs that its claims do not meet: it *looks* for them, now and then.

A look asks for the first pending job of each known band, also below its floor (`floors`), and for bands that are not
known. How often it may do so, and how far back, depends on how long that takes (`pauses`, `reach`).
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import Connection
from django_pgqueue.db.scan import Part, Sweep, sweep_parts

from .admission_checks import Lanes
from .cursors import Floors
from .pauses import LookPauses
from .reach import Reach, is_dear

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
        self.lanes = Lanes(self.floors.clock, queues)
        self.pauses = LookPauses(share)
        self._reach = Reach(share)
        self._queues = self._served = queues
        self._left_out = left_out
        self._fixed_seconds = 0.0  # what a look takes that walks over nothing
        self._measure_at = 0.0  # monotonic; when that may be measured again

    def pass_over(self, paused: Collection[str]) -> None:
        """Find no jobs of the queues *paused*, and know nothing of them; of all others that are served find them."""
        self._queues = replace(self._served, excluded=(*self._served.excluded, *paused))
        self.lanes.queues = self._queues
        self.floors.forget_queues(paused)

    def claimed(self, jobs: Sequence[ClaimedJob], wanted: int, took: float) -> None:
        """Learn from a claim of *wanted* jobs, which *took* so many seconds and got *jobs*, in the order of `claim`."""
        if self.floors.are_lowered:
            # Because of the last look, this claim has walked over as many entries as the look.
            self.pauses.lengthen(took)
        self.floors.claimed(jobs, wanted)

    def look(self, connection: Connection, *, everywhere: bool = False) -> bool:
        """
        Look for new bands, and for the first job of each: below all floors if *everywhere*, else as far as is cheap.

        Return whether a job was seen that may run now.
        """
        floors = self.floors
        began = time.monotonic()
        since = -INFINITY if everywhere else floors.clock.now() - self._reach.seconds
        seen = self._sweep(
            connection, [Part(band.queue_name, band.priority, min(since, band.floor_at)) for band in floors.known]
        )
        took = time.monotonic() - began
        floors.clock.set(seen.clock)
        self.lanes.learn(seen)
        walking_seconds = self._walking_seconds(connection, took)
        are_dear = is_dear(walking_seconds)
        forget_after = FORGET_DEAR_SECONDS if are_dear or self._reach.is_limited else FORGET_SECONDS
        floors.learn(seen, are_entries_dear=are_dear, forget_after=forget_after)
        if not everywhere:
            self._reach.looked(walking_seconds, floors.clock.now() - floors.oldest)
        self.pauses.looked(took)
        return floors.any_due()

    def look_behind(self, connection: Connection) -> bool:
        """
        Look at the next piece of what looks do not reach, if there is any and it is time to.

        Return whether a job was found that no claim would have met.
        """
        if not self._reach.is_piece_due():
            return False
        floors = self.floors
        began = time.monotonic()
        since, until = self._reach.next_piece(floors.clock.now(), floors.oldest)
        seen = self._sweep(connection, [Part(band.queue_name, band.priority, since, until) for band in floors.known])
        are_below = [floors.lower(found) for found in seen.bands]
        took = time.monotonic() - began
        self._reach.looked_at_piece(since, took, self._walking_seconds(connection, took))
        return any(are_below)

    def _sweep(self, connection: Connection, parts: Sequence[Part]) -> Sweep:
        queues = self._queues
        return sweep_parts(
            connection, parts, queues.to_sweep, queues.excluded, self._left_out(), called_since=self.lanes.since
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
            nothing = [Part(band.queue_name, band.priority, since=INFINITY) for band in self.floors.known]
            self._sweep(connection, nothing)
            self._fixed_seconds = min(time.monotonic() - now, took)
        return took - self._fixed_seconds
