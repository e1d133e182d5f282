"""
Where a child's claims begin in each band, so that they do not walk over the same dead index entries every time.

A band's *floor* is the place below which no pending job was seen. Claims raise it to the last job that they took. It
is a hint, and wrong now and then: a transaction that was open for a while commits an earlier job, or another worker's
claim is rolled back. So a claim begins some of the child's own jobs below the floor. Where transactions are short,
that is enough to meet every job that commits late. The others are found by looks (`looks`), which lower the floor.

Positions in a band are moments of the database's clock: a job's ``available_at``, and its id.
"""

import time
from bisect import bisect_left, insort
from collections.abc import Collection, Sequence

from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.db.scan import QueueRange, ScanResult

# A claim begins this many of the child's own jobs below the floor, or as many as were available in the last second
# before the newest, if these are fewer.
OVERLAP_JOBS = 128
# Jobs whose transaction was no longer than this are met by claims. No look is needed for them.
SHORT_TRANSACTION_SECONDS = 1.0

INFINITY = float("inf")

Key = tuple[str, int]  # a band's queue and priority
Position = tuple[float, int]  # a job's available_at and id


class DatabaseClock:
    """The database's clock, as far as the last look has shown it: seconds since 1970."""

    def __init__(self) -> None:
        self._offset = 0.0  # from the monotonic clock

    def set(self, now: float) -> None:
        self._offset = now - time.monotonic()

    def now(self) -> float:
        return time.monotonic() + self._offset


class Floors:
    """
    The bands that a child knows, each with its floor and the first job that the last look saw there.

    *share* is the number of children that claim for one worker. Each of them begins a smaller number of jobs below
    its floors, because the jobs in between are theirs together.
    """

    def __init__(self, share: int = 1) -> None:
        self.clock = DatabaseClock()
        self.oldest = INFINITY  # the lowest floor that there ever was, by the database's clock
        self._overlap_jobs = max(OVERLAP_JOBS // share, 1)
        self._bands: dict[Key, QueueRange] = {}
        self._before_look: dict[Key, Position] = {}  # the floors that a look has lowered since the last claim
        self._claimed: dict[Key, list[Position]] = {}  # the newest jobs that this child has claimed, in their order
        self._seen_at: dict[Key, float] = {}  # when a look last saw a job in the band; monotonic
        self._looked_at = -INFINITY  # by the database's clock

    @property
    def known(self) -> Collection[QueueRange]:
        return self._bands.values()

    # ---- claims

    def ranges(self) -> list[QueueRange]:
        """Return the bands as a claim serves them: highest priority first, then longest waiting."""
        ordered = sorted(
            self._bands.values(),
            key=lambda queue_range: (-queue_range.priority, queue_range.cursor_at, queue_range.cursor_id),
        )
        return [self._with_overlap(queue_range) for queue_range in ordered]

    def _with_overlap(self, queue_range: QueueRange) -> QueueRange:
        claimed = self._claimed.get((queue_range.queue_name, queue_range.priority))
        if not claimed or claimed[0] >= (queue_range.cursor_at, queue_range.cursor_id):
            return queue_range
        return queue_range._replace(cursor_at=claimed[0][0], cursor_id=claimed[0][1])

    @property
    def are_lowered(self) -> bool:
        """Whether a look has lowered a floor, so that the next claim walks over more entries than usual."""
        return bool(self._before_look)

    def claimed(self, jobs: Sequence[ClaimedJob], wanted: int) -> None:
        """Raise the floors to the last of *jobs*, which a claim of *wanted* jobs got, in the order of `claim`."""
        newest = jobs if len(self._bands) > 1 else jobs[-1:]
        last = {(job.queue_name, job.priority): (job.available_at, job.id) for job in newest}
        if self._before_look and len(jobs) < wanted:
            # The claim has walked to the end of every band. What a look saw there and the claim did not get is locked,
            # perhaps for hours, so the floor returns to where it was.
            for key, before in self._before_look.items():
                last[key] = max(before, last.get(key, before))
        for key, (cursor_at, cursor_id) in last.items():
            self._before_look.pop(key, None)
            queue_range = self._bands.get(key)
            if queue_range is not None and (cursor_at, cursor_id) > (queue_range.cursor_at, queue_range.cursor_id):
                self._bands[key] = queue_range._replace(cursor_at=cursor_at, cursor_id=cursor_id)
        self._remember(jobs)

    def _remember(self, jobs: Sequence[ClaimedJob]) -> None:
        for job in jobs[-self._overlap_jobs :]:
            claimed = self._claimed.setdefault((job.queue_name, job.priority), [])
            insort(claimed, (job.available_at, job.id))
            del claimed[: -self._overlap_jobs]
            lowest = claimed[-1][0] - SHORT_TRANSACTION_SECONDS
            if claimed[0][0] < lowest:
                del claimed[: bisect_left(claimed, (lowest, 0))]

    # ---- what looks have seen

    def any_due(self) -> bool:
        """Whether the last look saw a job that may run by now."""
        now = self.clock.now()
        return any(queue_range.first_available_at <= now for queue_range in self._bands.values())

    def next_due_in(self) -> float:
        """Return the seconds until a job may run that the last look saw and that was not due then; ``inf`` if none."""
        # Compared with the time of the look, not with now: the job may have become due since, and nobody has tried it.
        firsts = (queue_range.first_available_at for queue_range in self._bands.values())
        first = min((first for first in firsts if first > self._looked_at), default=INFINITY)
        return max(first - self.clock.now(), 0.0)

    def learn(self, seen: ScanResult, *, are_entries_dear: bool, forget_after: float) -> None:
        """
        Take over what a look has *seen*: the first job of each band.

        Where walking over dead entries takes long (*are_entries_dear*), the floor of an empty band follows the clock:
        other workers may claim there, and each claim would walk over all that they have left. A band that has been
        empty for *forget_after* seconds is forgotten.
        """
        self._looked_at = seen.clock
        recent = seen.clock - SHORT_TRANSACTION_SECONDS
        firsts = {(queue_range.queue_name, queue_range.priority): queue_range for queue_range in seen.ranges}
        now = time.monotonic()
        for key, first in firsts.items():
            self._seen_at[key] = now
            self.lower(first)
            self._raise(key, min(first.first_available_at, recent), first.first_available_at)
        for key in [key for key in self._bands if key not in firsts]:
            if now - self._seen_at[key] > forget_after:
                self._forget(key)
            else:
                self._raise(key, recent if are_entries_dear else -INFINITY, INFINITY)

    def lower(self, found: QueueRange) -> bool:
        """Lower a band's floor to its first job, as *found*. Return whether the job was below, or the band is new."""
        key = (found.queue_name, found.priority)
        queue_range = self._bands.get(key)
        first = (found.first_available_at, found.first_id)
        if queue_range is not None and first >= (queue_range.cursor_at, queue_range.cursor_id):
            return False
        # A floor is never in the future, or a job of next year would hide those that come before it.
        cursor_at, cursor_id = min(first, (self.clock.now(), 0))
        self._bands[key] = found._replace(cursor_at=cursor_at, cursor_id=cursor_id)
        if queue_range is not None:
            self._before_look.setdefault(key, (queue_range.cursor_at, queue_range.cursor_id))
        self._seen_at.setdefault(key, time.monotonic())
        if cursor_at > -INFINITY:
            self.oldest = min(self.oldest, cursor_at)
        return True

    def _raise(self, key: Key, cursor_at: float, first_available_at: float) -> None:
        queue_range = self._bands[key]._replace(first_available_at=first_available_at)
        if cursor_at > queue_range.cursor_at:
            queue_range = queue_range._replace(cursor_at=cursor_at, cursor_id=0)
        self._bands[key] = queue_range

    def forget_queues(self, names: Collection[str]) -> None:
        """Forget the bands of the queues *names*, so that claims pass over them."""
        for key in [key for key in self._bands if key[0] in names]:
            self._forget(key)

    def _forget(self, key: Key) -> None:
        del self._bands[key], self._seen_at[key]
        self._before_look.pop(key, None)
        self._claimed.pop(key, None)
