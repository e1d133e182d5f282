"""
When a child checks lanes; see `db.limits.admission`.

It does so in its rounds. One that writes the outcome of a job with a lane admits the next job and claims it, all in one
transaction. For everything else, the child's polls tell it when a check or an offer is due. So jobs without a lane cost
no additional statement.
"""

import time
from collections import Counter
from collections.abc import Sequence

from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import Connection, execute
from django_pgqueue.db.connection import WatchedConnection
from django_pgqueue.db.limits import admission as lanes
from django_pgqueue.db.limits import offers
from django_pgqueue.db.limits.offers import ACCEPT_AFTER_SECONDS
from django_pgqueue.db.scan import ScanResult

from .cursors import DatabaseClock

FLOOR_JOBS = 200  # a lane gets a new floor each time this child has admitted so many of its jobs
KNOWN_LANES = 1_000
LONGEST_REFUSED_PAUSE_SECONDS = 5.0
CAREFUL_SECONDS = 60.0  # after the database has refused to write a row

# The index of checks keeps dead entries while vacuum is held back. So scans begin at a cursor: where the last one
# stopped in a backlog, and otherwise OVERLAP_SECONDS before it. A check that commits later is found by a poll, or by a
# full scan. If that is expensive, polls use the cursor too, for PAUSE_FACTOR times as long as the full scan took.
OVERLAP_SECONDS = 1.0
CHEAP_SECONDS = 0.004
PAUSE_FACTOR = 50
LONGEST_PAUSE_SECONDS = 5.0

INFINITY = float("inf")


class Lanes:
    """For one control loop, whose polls set *clock*. It claims from *queues*, which change with the pauses."""

    def __init__(self, clock: DatabaseClock, queues: Queues) -> None:
        self.queues = queues
        self.next_at = INFINITY  # when a check is due; monotonic, like all times ending in _at
        self.accept_at = INFINITY  # when an offer can be accepted
        self.are_in_use = False  # whether the last poll has seen a check, due or not
        self._clock = clock
        self._admitted: Counter[str] = Counter()
        self._cursor = -INFINITY  # by the database's clock
        self._full_scan_at = 0.0
        self._is_expensive = False
        self._refused_pause = self._refused_until = 0.0
        self._careful_until = 0.0
        self._telling: WatchedConnection | None = None
        self._told: WatchedConnection | None = None

    @property
    def since(self) -> float:
        """Where a poll begins to search for checks, by the database's clock."""
        return self._cursor if self._is_expensive and time.monotonic() < self._full_scan_at else -INFINITY

    def learn(self, seen: ScanResult) -> None:
        """Note the first check and the first offer that a poll has *seen*."""
        offset = time.monotonic() - seen.clock
        self.are_in_use = seen.check_due_at < INFINITY
        self.next_at = max(seen.check_due_at + offset, self._refused_until)
        self.accept_at = seen.offered_at + ACCEPT_AFTER_SECONDS + offset
        self._cursor = min(self._cursor, seen.check_due_at - 0.001)  # a float has no exact microseconds

    def is_due(self, wanted: int = 0) -> bool:
        """Whether a round that claims *wanted* jobs should check lanes."""
        return time.monotonic() >= min(self.next_at, self.accept_at if wanted else INFINITY)

    def wake(self) -> None:
        """Check in the next round: the claim of a job with a lane has ended."""
        self.next_at = 0.0

    # ---- in a round

    def begin(self, connection: WatchedConnection) -> None:
        """Tell the database that this transaction will check the lanes that it changes, unless it knows."""
        if not connection.is_direct:
            execute(connection, lanes.TRANSACTION_LOOKS_SQL)
        elif connection is not self._told:
            execute(connection, lanes.SESSION_LOOKS_SQL)
        self._telling = connection

    def check(self, connection: WatchedConnection, wanted: int) -> lanes.Admission:
        """Admit the jobs for which there is room by now. If jobs are *wanted*, accept as many offers."""
        if wanted and time.monotonic() >= self.accept_at:
            accepted = offers.accept(connection, wanted, self.queues.names_to_scan, self.queues.excluded)
            self.accept_at = 0.0 if accepted == wanted else INFINITY
        began, now = time.monotonic(), self._clock.now()
        is_full_scan = began >= self._full_scan_at
        since = -INFINITY if is_full_scan else self._cursor
        admission = lanes.admit(connection, since, carefully=began < self._careful_until)
        if is_full_scan:
            self._is_expensive = admission.scan_seconds > CHEAP_SECONDS
            self._full_scan_at = began + min(PAUSE_FACTOR * admission.scan_seconds, LONGEST_PAUSE_SECONDS)
        self._cursor = now - OVERLAP_SECONDS if admission.backlog_since is None else admission.backlog_since - 0.001
        self._raise_floors(connection, admission.jobs)
        self.next_at = time.monotonic() + admission.next_check_in
        if admission.has_offered:
            self.accept_at = min(self.accept_at, time.monotonic() + ACCEPT_AFTER_SECONDS)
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
        self._refused_pause = self._refused_until = 0.0
        self._told = self._telling  # after a rollback it would not know

    def failed(self, *, is_refused: bool) -> None:
        """
        Check again: the round was rolled back, or nobody knows.

        If the database refuses to write a row (*is_refused*), the next checks are careful. If that does not help, there
        is a pause, so that other jobs go on meanwhile.
        """
        now = time.monotonic()
        is_in_vain = is_refused and now < self._careful_until
        self._refused_pause = min(self._refused_pause * 2 or 0.1, LONGEST_REFUSED_PAUSE_SECONDS) if is_in_vain else 0.0
        if is_refused:
            self._careful_until = now + CAREFUL_SECONDS
        self.next_at = self._refused_until = now + self._refused_pause
        self.accept_at = INFINITY  # until the next poll
        self._full_scan_at = 0.0
