"""
Scan for pending jobs that claims miss: jobs in new queue ranges, and jobs that committed behind a cursor.

A scan reads the first pending job of each range, including the part before the range's cursor (see `cursors`). That is
cheap until a long transaction holds vacuum back; then every scan has to skip all the dead index entries. Two mechanisms
bound the cost:

- `ScanThrottle` follows each scan with a pause proportional to its duration, so that a child spends at most about a
  twentieth of its time scanning. An idle child skips the first pauses, because a busy machine also slows a few scans.
- `Lookback` limits expensive scans to the last few seconds, where nearly all late commits are. Older entries are
  scanned separately, one slice at a time.

Fixed intervals would either read every dead entry many times per second, or delay late commits when scans are cheap.

Scans and claims also visit every known range. If many ranges are *dormant*, which means that they have only future
jobs, the scanner drops them, and scans with a lookahead (see `db.scan`) find each again shortly before a job is due.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from math import inf

from django_pgqueue.core import clock
from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import Connection
from django_pgqueue.db.scan import ScanResult, ScanWindow, crowded, scan_windows

from .admission_checks import AdmissionChecker
from .cursors import Cursors, Key

# Scanner
FORGET_SECONDS = 2.0  # a range that has been empty for this long is dropped
FORGET_EXPENSIVE_SECONDS = 600.0  # keep empty ranges longer while scans are expensive, as rediscovering them is too
MEASURE_AGAIN_SECONDS = 10.0  # between measurements of a scan's fixed overhead

# Lookahead
MANY_RANGES = 20  # more dormant ranges or named queues than this call for a lookahead
LOOKAHEAD_SECONDS = 1.5  # also the longest time between an idle child's scans, so more than the default poll interval
RETRY_FACTOR = 1_000  # the pause before another try, as a multiple of the time that the last one wasted
MAX_RETRY_SECONDS = 600.0

# ScanThrottle
IDLE_FACTOR = 20  # an idle child's pause, as a multiple of the scan's cost
BUSY_FACTOR = 100  # the same for a busy child
MAX_SKIPPED_SECONDS = 5.0  # of an idle child's pauses, which it makes up for when it has no reason to scan
MIN_IDLE_PAUSE_SECONDS = 0.004
MIN_BUSY_PAUSE_SECONDS = 0.1
FREE_SECONDS = 0.002  # the duration of a scan without dead entries, which doesn't count as cost
MAX_COST_SECONDS = 0.25  # a longer scan may only mean that the machine was suspended

# Lookback. The first three are compared with the time that a scan spends reading index entries.
CHEAP_SECONDS = 0.004  # the window may grow after a faster scan
EXPENSIVE_SECONDS = 0.008  # the window shrinks after two slower scans in a row
SLICE_SECONDS = 0.02  # the target for one slice of older entries
MIN_LOOKBACK_SECONDS = 1.0
GROWTH = 4.0  # the largest factor by which the window or a slice changes in one step
GROW_AGAIN_SECONDS = 30.0  # how long the window stays small after shrinking


class Scanner:
    """
    Run the scans of one control loop and keep its *cursors* up to date.

    *processes* is the number of children in the worker. *excluded_ids* returns the ids of jobs to ignore.
    """

    def __init__(
        self, queues: Queues, processes: int = 1, excluded_ids: Callable[[], Collection[int]] = lambda: ()
    ) -> None:
        self.cursors = Cursors(processes)
        self.admission_checker = AdmissionChecker(self.cursors.clock, queues)
        self.throttle = ScanThrottle(processes)
        self._lookback = Lookback(processes)
        self._lookahead = Lookahead()
        self._queues = self._served = queues
        self._excluded_ids = excluded_ids
        self._overhead_seconds = 0.0  # the duration of a scan that reads no index entries
        self._measure_at = 0.0  # when the overhead may be measured again; monotonic

    @property
    def has_lookahead(self) -> bool:
        """Whether dormant ranges are dropped, so that only a scan finds their jobs."""
        return self._lookahead.seconds is not None

    @property
    def is_limited(self) -> bool:
        """Whether scans read only recent entries."""
        return self._lookback.is_limited

    def set_pauses(self, paused: Collection[str]) -> None:
        """Stop scanning the *paused* queues and drop their cursors. Resume scanning all other served queues."""
        self._queues = replace(self._served, excluded=(*self._served.excluded, *paused))
        self.admission_checker.queues = self._queues
        self.cursors.forget_queues(paused)

    def claimed(self, jobs: Sequence[ClaimedJob], wanted: int, took: float) -> None:
        """Record that a claim of *wanted* jobs returned *jobs*, in claim order, and *took* this many seconds."""
        if self.cursors.are_rewound:
            # The last scan rewound a cursor, so this claim read as many entries as the scan did.
            self.throttle.add_cost(took)
        self.cursors.claimed(jobs, wanted)

    def scan(self, connection: Connection, *, full: bool = False) -> bool:
        """
        Find new ranges and the first job of each known range. Return whether any job is due.

        Known ranges are read within the lookback window, or from their beginning if *full* is true.
        """
        cursors = self.cursors
        began = clock.now()
        since = -inf if full else cursors.clock.now() - self._lookback.seconds
        windows = [ScanWindow(each.queue_name, each.priority, min(since, each.cursor_at)) for each in cursors.known]
        scanned = self._query(connection, windows)
        took = clock.now() - began
        cursors.clock.set(scanned.clock)
        self.admission_checker.learn(scanned)
        index_seconds = self._index_seconds(connection, took)
        is_expensive = index_seconds > EXPENSIVE_SECONDS
        has_dead_entries = is_expensive or self._lookback.is_limited
        forget_after = FORGET_EXPENSIVE_SECONDS if has_dead_entries else FORGET_SECONDS
        cursors.learn(scanned, are_scans_expensive=is_expensive, forget_after=forget_after)
        self._adjust_lookahead(connection, took)
        if self._lookahead.seconds is not None:
            cursors.forget_dormant(self._lookahead.seconds, self._lookahead.crowded, keep_used=has_dead_entries)
        if not full:
            self._lookback.record_scan(index_seconds, cursors.clock.now() - cursors.oldest)
        self.throttle.record_scan(took)
        return cursors.any_due()

    def scan_older(self, connection: Connection) -> bool:
        """Scan the next slice before the lookback window, if one is due. Return whether a cursor was rewound."""
        if not self._lookback.is_slice_due():
            return False
        cursors = self.cursors
        began = clock.now()
        since, until = self._lookback.next_slice(cursors.clock.now(), cursors.oldest)
        has_rewound = self._rewind_to_first(connection, since, until)
        took = clock.now() - began
        self._lookback.record_slice(since, took, self._index_seconds(connection, took))
        return has_rewound

    def scan_backlog(self, connection: Connection, began_at: float) -> bool:
        """
        Scan once more the entries of a backlog that has just ended. Return whether a cursor was rewound.

        Another child may have released jobs there, which shouldn't wait for their slice while this one is idle.
        *began_at* is monotonic, or zero if it is unknown.
        """
        age = clock.now() - began_at if began_at else inf
        if age <= self._lookback.seconds:
            return False
        now = self.cursors.clock.now()
        return self._rewind_to_first(connection, now - age - MIN_LOOKBACK_SECONDS, now)

    def _rewind_to_first(self, connection: Connection, since: float, until: float) -> bool:
        windows = [ScanWindow(each.queue_name, each.priority, since, until) for each in self.cursors.known]
        are_late = [self.cursors.rewind(found) for found in self._query(connection, windows).ranges]
        return any(are_late)

    def _query(self, connection: Connection, windows: Sequence[ScanWindow]) -> ScanResult:
        queues = self._queues
        return scan_windows(
            connection,
            windows,
            queues.names_to_scan,
            queues.excluded,
            self._excluded_ids(),
            checks_since=self.admission_checker.since,
            lookahead_seconds=self._lookahead.seconds,
        )

    def _adjust_lookahead(self, connection: Connection, took: float) -> None:
        """Start using a lookahead if there are many ranges. Stop if it is the reason that a scan *took* longer."""
        lookahead, began = self._lookahead, clock.now()
        if lookahead.is_suspect(took):
            lookahead.record_overhead(min(self._measure_overhead(connection), took))
        elif lookahead.may_start() and self._has_many_ranges(set()):
            lookahead.crowded = crowded(connection, self.cursors.known)
            if self._has_many_ranges(lookahead.crowded):
                lookahead.start(self._measure_overhead(connection))
            else:
                lookahead.stop(clock.now() - began)

    def _has_many_ranges(self, ignored: set[Key]) -> bool:
        return max(len(self._queues.named), len(self.cursors.dormant(LOOKAHEAD_SECONDS) - ignored)) > MANY_RANGES

    def _index_seconds(self, connection: Connection, took: float) -> float:
        """
        Return how much of the time that a scan *took* was spent reading index entries.

        The rest is overhead that a shorter window wouldn't reduce: network latency and a cost per range. It is measured
        occasionally by scanning empty windows.
        """
        self._overhead_seconds = min(self._overhead_seconds, took)
        now = clock.now()
        if took - self._overhead_seconds > EXPENSIVE_SECONDS and now >= self._measure_at:
            self._measure_at = now + MEASURE_AGAIN_SECONDS
            self._overhead_seconds = min(self._measure_overhead(connection), took)
        return took - self._overhead_seconds

    def _measure_overhead(self, connection: Connection) -> float:
        began = clock.now()
        empty_windows = [ScanWindow(each.queue_name, each.priority, since=inf) for each in self.cursors.known]
        self._query(connection, empty_windows)
        return clock.now() - began


class Lookahead:
    """
    Whether the scans of one control loop ignore dormant ranges.

    *seconds* is ``None`` while they don't. The *crowded* ranges stay known in either case.

    Scans read all index entries of the ignored ranges. That becomes slow if such a range gains many future jobs or dead
    entries. The lookahead then stops for a while, so that the next scan finds every range again.
    """

    def __init__(self) -> None:
        self.seconds: float | None = None
        self.crowded: set[Key] = set()
        self._max_overhead_seconds = inf
        self._may_start_at = 0.0  # monotonic
        self._measure_at = 0.0  # monotonic

    def may_start(self) -> bool:
        return self.seconds is None and clock.now() >= self._may_start_at

    def start(self, overhead_seconds: float) -> None:
        """Start ignoring dormant ranges. Until now, scans had an overhead of *overhead_seconds*."""
        self.seconds = LOOKAHEAD_SECONDS
        self._max_overhead_seconds = overhead_seconds + FREE_SECONDS
        self._measure_at = 0.0

    def stop(self, wasted_seconds: float) -> None:
        """Stop ignoring dormant ranges, for a time that is proportional to *wasted_seconds*."""
        self.seconds = None
        self._may_start_at = clock.now() + min(RETRY_FACTOR * wasted_seconds, MAX_RETRY_SECONDS)

    def is_suspect(self, took: float) -> bool:
        """Return whether to measure the overhead after a scan that *took* this many seconds."""
        return self.seconds is not None and took > self._max_overhead_seconds and clock.now() >= self._measure_at

    def record_overhead(self, seconds: float) -> None:
        """Stop if an overhead of *seconds* is more than it was without the lookahead."""
        self._measure_at = clock.now() + MEASURE_AGAIN_SECONDS
        if seconds > self._max_overhead_seconds:
            self.stop(seconds)


class ScanThrottle:
    """
    Space out the scans of one control loop according to their cost.

    Pauses are multiplied by *processes*, so that all children of a worker together scan as often as one would.
    """

    def __init__(self, processes: int = 1) -> None:
        self._processes = processes
        self._may_scan_at = 0.0  # monotonic, like all times here
        self._must_scan_at = 0.0
        self._pauses_end_at = 0.0  # if none had been skipped
        self._last_took = 0.0

    def may_scan(self) -> bool:
        """Return whether an idle child may scan again."""
        return clock.now() >= self._may_scan_at

    def must_scan(self) -> bool:
        """Return whether even a busy child should scan, to find new ranges and late commits."""
        return clock.now() >= self._must_scan_at

    @property
    def soon_at(self) -> float:
        """When to continue after a claim that may have left jobs. If it's too early to scan, the child claims again."""
        return min(self._may_scan_at, clock.now() + self._processes * MIN_IDLE_PAUSE_SECONDS)

    @property
    def later_at(self) -> float:
        """When to continue after a claim that probably left no jobs. A scan is allowed by then."""
        return max(self._may_scan_at, clock.now() + self._processes * MIN_IDLE_PAUSE_SECONDS)

    def record_scan(self, seconds: float) -> None:
        """Start a pause after a scan that took *seconds*."""
        now = clock.now()
        self._may_scan_at = now + self._processes * MIN_IDLE_PAUSE_SECONDS
        self._must_scan_at = now + self._processes * MIN_BUSY_PAUSE_SECONDS
        # Use the faster of the last two scans, because a single one may be slow by chance.
        self.add_cost(min(seconds, self._last_took))
        self._last_took = seconds

    def add_cost(self, seconds: float) -> None:
        """Extend the pause to account for work that took *seconds*."""
        now = clock.now()
        cost = min(max(seconds - FREE_SECONDS, 0.0), MAX_COST_SECONDS)
        skipped_seconds = min(max(self._pauses_end_at - now, 0.0), MAX_SKIPPED_SECONDS)
        self._pauses_end_at = now + skipped_seconds + self._processes * IDLE_FACTOR * cost
        self._may_scan_at = max(self._may_scan_at, self._pauses_end_at - MAX_SKIPPED_SECONDS)
        self._must_scan_at = max(self._must_scan_at, now + self._processes * BUSY_FACTOR * cost)


class Lookback:
    """
    How far back the scans of one control loop read, and which slice of older entries is next.

    *seconds* is the length of the window: ``inf`` while scans are cheap. Slices run from new to old and then start
    over. *processes* is the number of children in the worker.
    """

    def __init__(self, processes: int = 1) -> None:
        self.seconds = inf
        self._processes = processes
        self._was_expensive = False  # Whether the previous scan was expensive.
        self._may_grow_at = 0.0  # monotonic
        self._slice_until: float | None = None  # by the database clock; None starts over at the window
        self._slice_width = MIN_LOOKBACK_SECONDS
        self._next_slice_at = 0.0  # monotonic

    @property
    def is_limited(self) -> bool:
        return self.seconds < inf

    def record_scan(self, index_seconds: float, age_of_oldest: float) -> None:
        """
        Resize the window after a scan that spent *index_seconds* reading index entries.

        The window becomes unlimited once it exceeds *age_of_oldest*, the age in seconds of the earliest known position.
        """
        now = clock.now()
        was_expensive, self._was_expensive = self._was_expensive, index_seconds > EXPENSIVE_SECONDS
        if was_expensive and self._was_expensive:
            shorter = MIN_LOOKBACK_SECONDS if self.seconds == inf else self.seconds / GROWTH
            self.seconds = max(shorter, MIN_LOOKBACK_SECONDS)
            self._may_grow_at = now + GROW_AGAIN_SECONDS
        elif index_seconds < CHEAP_SECONDS and now > self._may_grow_at:
            self.seconds *= GROWTH
            if self.seconds > age_of_oldest:
                self.seconds = inf

    # ---- Slices before the window

    def is_slice_due(self) -> bool:
        return self.is_limited and clock.now() >= self._next_slice_at

    def next_slice(self, now: float, oldest: float) -> tuple[float, float]:
        """Return the start and end of the next slice. All four times use the database clock."""
        until = now - self.seconds if self._slice_until is None else self._slice_until
        since = until - self._slice_width
        return (since if since > oldest else -inf), until

    def record_slice(self, since: float, took: float, index_seconds: float) -> None:
        """Schedule and size the next slice, after the one starting at *since* *took* this many seconds in total."""
        self._slice_until = None if since == -inf else since
        self._slice_width *= max(min(SLICE_SECONDS / max(index_seconds, 1e-6), GROWTH), 1 / GROWTH)
        pause = max(MIN_BUSY_PAUSE_SECONDS, BUSY_FACTOR / 2 * took)
        self._next_slice_at = clock.now() + self._processes * pause
