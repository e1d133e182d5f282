"""
When a child looks at lanes: whether the end of a job, or anything else, has made room for the next (see
`statements.lanes`).

It does so in its rounds. One that writes the end of a job with a lane admits the next job and claims it, all in one
transaction. For everything else there is a call, and the child learns from its looks for jobs when the first is due.
So jobs without a lane cost no statement more.
"""

import time
from collections import Counter
from collections.abc import Sequence

from ...outcomes import Claim
from ...statements import lanes
from ...statements.database import Connection, execute
from ..connection import WatchedConnection
from .floors import DatabaseClock

AGAIN_SECONDS = 0.005  # until the next look, if somebody else looks at a lane at this moment
FLOOR_JOBS = 200  # a lane gets a new floor each time this child has admitted so many of its jobs
KNOWN_LANES = 1_000
LONGEST_REFUSED_PAUSE_SECONDS = 5.0
CAREFUL_SECONDS = 60.0  # after the database has refused to write a row

# Calls are read off an index, which keeps the entries of old calls while vacuum is held back. If it takes long to walk
# over them, the next looks begin this many seconds before now, for so many times as long as that took. Looks that
# follow the end of a job do so even if it was quick: they come hundreds of times a second, for a call that is new.
SINCE_SECONDS = 1.0
CHEAP_SECONDS = 0.004
PAUSE_FACTOR = 50

INFINITY = float("inf")
AFTER_A_JOB = 0.0  # as the moment of the next look: at once
NOTHING = lanes.Admission((), False)


class Lanes:
    """For one control loop, whose looks for jobs set *clock*."""

    def __init__(self, clock: DatabaseClock) -> None:
        self.next_at = INFINITY  # when a call is due, monotonic, as far as the last look has shown
        self._clock = clock
        self._left: list[tuple[str, Claim]] = []
        self._admitted: Counter[str] = Counter()
        self._look_at_all_at = 0.0  # monotonic
        self._is_dear = False  # the last look at all calls
        self._refused_pause = 0.0
        self._careful_until = 0.0  # monotonic
        self._telling: WatchedConnection | None = None
        self._told: WatchedConnection | None = None

    @property
    def since(self) -> float:
        """The moment from which on to look for calls, by the database's clock."""
        return self._recently if self._is_dear else -INFINITY

    @property
    def _recently(self) -> float:
        """A moment ago, unless it is time to look at all calls."""
        return -INFINITY if time.monotonic() >= self._look_at_all_at else self._clock.now() - SINCE_SECONDS

    def is_due(self) -> bool:
        return time.monotonic() >= self.next_at

    def call(self) -> None:
        """Look in the next round: a job with a lane has ended."""
        self.next_at = AFTER_A_JOB

    def leave(self, lane: str, claim: Claim) -> None:
        """The task of *claim* has ended. If its job was cancelled or deleted, it has kept its place until now."""
        self._left.append((lane, claim))

    # ---- in a round

    def begin(self, connection: WatchedConnection) -> None:
        """Tell the database that this transaction will look at the lanes that it changes, unless it knows."""
        if not connection.knows_lanes:
            return
        if not connection.is_direct:
            execute(connection, lanes.TRANSACTION_LOOKS_SQL)
        elif connection is not self._told:
            execute(connection, lanes.SESSION_LOOKS_SQL)
        self._telling = connection

    def look(self, connection: WatchedConnection) -> lanes.Admission:
        """Admit the jobs for which there is room by now."""
        if not connection.knows_lanes:
            self.next_at = INFINITY
            return NOTHING
        began = time.monotonic()
        if left := self._left:
            lanes.leave(connection, left)
        since = self._recently if self.next_at == AFTER_A_JOB else self.since
        admission = lanes.admit(connection, since, carefully=began < self._careful_until)
        now = time.monotonic()
        if since == -INFINITY:
            self._is_dear = now - began > CHEAP_SECONDS
            self._look_at_all_at = now + PAUSE_FACTOR * (now - began)
        self._raise_floors(connection, admission.jobs)
        self.next_at = now + AGAIN_SECONDS if admission.is_called_again else INFINITY
        return admission

    def _raise_floors(self, connection: Connection, jobs: Sequence[lanes.Admitted]) -> None:
        self._admitted.update(job.lane for job in jobs)
        busy = [lane for lane in {job.lane for job in jobs} if self._admitted[lane] >= FLOOR_JOBS]
        if busy:
            lanes.set_floors(connection, busy)
        if len(self._admitted) > KNOWN_LANES:
            self._admitted.clear()
        for lane in busy:
            self._admitted.pop(lane, None)

    def done(self) -> None:
        """The round is committed."""
        self._left.clear()
        self._refused_pause = 0.0
        self._told = self._telling  # after a rollback it would not know

    def failed(self, *, is_refused: bool) -> None:
        """
        Look again: the round was rolled back, or nobody knows.

        If the database refuses to write a row (*is_refused*), the next looks are careful. If that does not help, there
        is a pause, so that other jobs go on meanwhile.
        """
        now = time.monotonic()
        is_in_vain = is_refused and now < self._careful_until
        self._refused_pause = min(self._refused_pause * 2 or 0.1, LONGEST_REFUSED_PAUSE_SECONDS) if is_in_vain else 0.0
        if is_refused:
            self._careful_until = now + CAREFUL_SECONDS
        self.next_at = now + self._refused_pause
