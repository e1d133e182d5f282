"""
Remember where claims start in each queue range, so that they don't read the same dead index entries again.

A range's *cursor* is a position, ``(available_at, id)``, before which no pending job was seen. A claim advances it to
the last job claimed. The cursor is only a hint: a slow transaction may commit an earlier job, and another worker's
claim may be rolled back or released. Claims therefore start a few jobs before the cursor, which catches the late
commits of short transactions. The `Scanner` finds the rest and rewinds the cursor.

Positions use the database clock.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Sequence, Set
from math import inf

from django_pgqueue.core import clock
from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.db.scan import QueueRange, ScanResult

# A claim starts this many of the child's own jobs before the cursor, but no more than SHORT_TRANSACTION_SECONDS before
# the newest of them.
OVERLAP_JOBS = 128
# Claims find jobs from transactions this short without a scan.
SHORT_TRANSACTION_SECONDS = 1.0
# A dormant range stays known while two claims got jobs from it within ACTIVE_SECONDS, because more are likely to come.
ACTIVE_SECONDS = 2.0
MAX_ACTIVE_RANGES = 20

NEVER_USED = (-inf, -inf)

Key = tuple[str, int]  # a range's queue and priority
Position = tuple[float, int]  # a job's available_at and id


class DatabaseClock:
    """An estimate of the database clock as a Unix timestamp, synchronized by each scan."""

    def __init__(self) -> None:
        self._offset = 0.0  # from the monotonic clock

    def set(self, now: float) -> None:
        self._offset = now - clock.now()

    def now(self) -> float:
        return clock.now() + self._offset


class Cursors:
    """
    The queue ranges that a child knows, each with its cursor and the first job that the last scan saw in it.

    *processes* is the number of children in the worker. They divide the overlap between them, because their claims are
    interleaved.
    """

    def __init__(self, processes: int = 1) -> None:
        self.clock = DatabaseClock()
        self.oldest = inf  # the earliest position of any cursor so far, by the database clock
        self._overlap_jobs = max(OVERLAP_JOBS // processes, 1)
        self._ranges: dict[Key, QueueRange] = {}
        self._before_scan: dict[Key, Position] = {}  # previous positions of the cursors that were rewound
        self._claimed: dict[Key, list[Position]] = {}  # the newest jobs that this child has claimed, sorted
        self._seen_at: dict[Key, float] = {}  # when a scan or claim last saw a job in the range; monotonic
        self._used_at: dict[Key, tuple[float, float]] = {}  # the last two claims that got a job, in order; monotonic
        self._scanned_at = -inf  # by the database clock
        self._known_until = inf  # unknown ranges may have jobs that are due after this; by the database clock

    @property
    def known(self) -> Collection[QueueRange]:
        return self._ranges.values()

    # ---- Claims

    def ranges(self) -> list[QueueRange]:
        """Return the ranges in claim order: highest priority first, then longest waiting."""
        ordered = sorted(self._ranges.values(), key=lambda each: (-each.priority, each.cursor_at, each.cursor_id))
        return [self._with_overlap(queue_range) for queue_range in ordered]

    def _with_overlap(self, queue_range: QueueRange) -> QueueRange:
        claimed = self._claimed.get((queue_range.queue_name, queue_range.priority))
        if not claimed or claimed[0] >= (queue_range.cursor_at, queue_range.cursor_id):
            return queue_range
        return queue_range._replace(cursor_at=claimed[0][0], cursor_id=claimed[0][1])

    @property
    def are_rewound(self) -> bool:
        """Whether a scan has rewound a cursor, so that the next claim reads more index entries than usual."""
        return bool(self._before_scan)

    def claimed(self, jobs: Sequence[ClaimedJob], wanted: int) -> None:
        """Advance the cursors to the last of *jobs*, the result of claiming *wanted* jobs, in claim order."""
        newest = jobs if len(self._ranges) > 1 else jobs[-1:]
        last = {(job.queue_name, job.priority): (job.available_at, job.id) for job in newest}
        for key in last:
            self._used_at[key] = (self._used_at.get(key, NEVER_USED)[1], clock.now())
            if key in self._ranges:  # Scans never see the jobs that are claimed as soon as they arrive.
                self._seen_at[key] = clock.now()
        if self._before_scan and len(jobs) < wanted:
            # The claim read every range to its end. A job that the scan saw but the claim didn't get is locked,
            # possibly for hours, so restore the cursor.
            for key, before in self._before_scan.items():
                last[key] = max(before, last.get(key, before))
        for key, (cursor_at, cursor_id) in last.items():
            self._before_scan.pop(key, None)
            queue_range = self._ranges.get(key)
            if queue_range is not None and (cursor_at, cursor_id) > (queue_range.cursor_at, queue_range.cursor_id):
                self._ranges[key] = queue_range._replace(cursor_at=cursor_at, cursor_id=cursor_id)
        self._remember(jobs)

    def _remember(self, jobs: Sequence[ClaimedJob]) -> None:
        for job in jobs[-self._overlap_jobs :]:
            claimed = self._claimed.setdefault((job.queue_name, job.priority), [])
            insort(claimed, (job.available_at, job.id))
            del claimed[: -self._overlap_jobs]
            lowest = claimed[-1][0] - SHORT_TRANSACTION_SECONDS
            if claimed[0][0] < lowest:
                del claimed[: bisect_left(claimed, (lowest, 0))]

    def released(self, job: ClaimedJob) -> None:
        """Rewind a cursor to *job*, which this child has released."""
        self.include(QueueRange(job.queue_name, job.priority, job.available_at, job.id, due_in=0.0))

    def include(self, job: QueueRange) -> None:
        """Rewind a cursor to a *job* that this child has released or admitted."""
        self.rewind(job)
        # The next claim reads few dead entries, so it must not delay the scans that find more urgent jobs.
        self._before_scan.pop((job.queue_name, job.priority), None)

    # ---- Scans

    def any_due(self) -> bool:
        """Return whether the last scan saw a job that is due by now."""
        return bool(self.due_queues())

    def due_queues(self) -> set[str]:
        """Return the names of the queues with such a job."""
        now = self.clock.now()
        return {each.queue_name for each in self._ranges.values() if each.first_available_at <= now}

    def next_due_in(self) -> float:
        """Return the seconds until a future job may be due, according to the last scan, or ``inf``."""
        # Compare with the time of the scan, not with now: the job may have become due since without being claimed.
        firsts = (queue_range.first_available_at for queue_range in self._ranges.values())
        first = min((first for first in firsts if first > self._scanned_at), default=inf)
        return max(min(first, self._known_until) - self.clock.now(), 0.0)

    def learn(self, scanned: ScanResult, *, are_scans_expensive: bool, forget_after: float) -> None:
        """
        Update the cursors from the first job of each range that was *scanned*.

        If *are_scans_expensive*, the cursor of an empty range follows the clock. Otherwise every claim would read the
        dead entries that other workers leave there. A range is dropped after being empty for *forget_after* seconds.
        """
        self._scanned_at = scanned.clock
        self._known_until = scanned.until
        recent = scanned.clock - SHORT_TRANSACTION_SECONDS
        firsts = {(queue_range.queue_name, queue_range.priority): queue_range for queue_range in scanned.ranges}
        now = clock.now()
        for key, first in firsts.items():
            self._seen_at[key] = now
            self.rewind(first)
            self._advance(key, min(first.first_available_at, recent), first.first_available_at)
        for key in [key for key in self._ranges if key not in firsts]:
            if now - self._seen_at[key] > forget_after:
                self._forget(key)
            else:
                self._advance(key, recent if are_scans_expensive else -inf, inf)
        self._used_at = {
            key: times for key, times in self._used_at.items() if key in self._ranges or now - times[1] < ACTIVE_SECONDS
        }

    def rewind(self, found: QueueRange) -> bool:
        """
        Rewind a cursor to the first job *found*. Return whether that job was before the cursor or its range is new.
        """
        key = (found.queue_name, found.priority)
        queue_range = self._ranges.get(key)
        first = (found.first_available_at, found.first_id)
        if queue_range is not None and first >= (queue_range.cursor_at, queue_range.cursor_id):
            return False
        # Never put a cursor in the future, where it would hide jobs that are enqueued later but due earlier.
        cursor_at, cursor_id = min(first, (self.clock.now(), 0))
        self._ranges[key] = found._replace(cursor_at=cursor_at, cursor_id=cursor_id)
        if queue_range is not None:
            self._before_scan.setdefault(key, (queue_range.cursor_at, queue_range.cursor_id))
        self._seen_at.setdefault(key, clock.now())
        if cursor_at > -inf:
            self.oldest = min(self.oldest, cursor_at)
        return True

    def _advance(self, key: Key, cursor_at: float, first_available_at: float) -> None:
        queue_range = self._ranges[key]._replace(first_available_at=first_available_at)
        if cursor_at > queue_range.cursor_at:
            queue_range = queue_range._replace(cursor_at=cursor_at, cursor_id=0)
        self._ranges[key] = queue_range

    # ---- Dropping ranges

    def dormant(self, seconds: float) -> set[Key]:
        """Return the ranges in which the last scan saw jobs, but none that is due within *seconds*."""
        until = self._scanned_at + seconds
        return {key for key, each in self._ranges.items() if until < each.first_available_at < inf}

    def forget_dormant(self, seconds: float, crowded: Set[Key], *, keep_used: bool) -> None:
        """
        Drop the ranges that are dormant for *seconds*, unless they are *crowded* or active.

        With *keep_used*, also keep every range that a claim got a job from.
        """
        dormant = self.dormant(seconds) - crowded
        kept = sorted(dormant & self._used_at.keys(), key=self._used_at.__getitem__, reverse=True)
        if not keep_used:
            since = clock.now() - ACTIVE_SECONDS
            kept = [key for key in kept[:MAX_ACTIVE_RANGES] if self._used_at[key][0] > since]
        for key in dormant.difference(kept):
            self._forget(key)
        self._known_until = min(self._known_until, self._scanned_at + seconds)

    def forget_queues(self, names: Collection[str]) -> None:
        """Drop the ranges of the queues *names*, so that claims skip them."""
        for key in [key for key in self._ranges if key[0] in names]:
            self._forget(key)

    def _forget(self, key: Key) -> None:
        del self._ranges[key], self._seen_at[key]
        self._before_scan.pop(key, None)
        self._claimed.pop(key, None)
