"""
Decide how many jobs a child claims at a time.

A child claims one job per slot, plus a buffer of about as many as its slots finish in a tenth of a second. Short jobs
are therefore claimed in large batches, and long jobs aren't prefetched at all. The size of the arguments also limits
the buffer, to bound its memory.
"""

from django_pgqueue.worker.config import MAX_BUFFERED

BUFFERED_SECONDS = 0.1
LARGE_CLAIM = 1_000  # a claim this large is worthwhile even while the buffer is more than half full
MAX_FILLED_SLOTS = 1_000  # per claim, so that its transaction stays short however many slots are free
MAX_BUFFERED_CHARS = 16_000_000  # of arguments
# Postponing the jobs of a paused task takes no time, but if the whole worker is lost, each claim costs an attempt.
MAX_BUFFERED_WHILE_POSTPONING = 50
WEIGHT = 0.05  # of the newest job in the moving averages


class Prefetch:
    """Size the claims of a child with *slots* slots, from moving averages of job duration and argument size."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._max_buffered = MAX_BUFFERED
        self._average_seconds = BUFFERED_SECONDS  # per job; this initial value means no buffer
        self._latest_seconds = 0.0  # per job, of those that finished last
        self._average_chars = 0.0  # of a job's arguments

    def claimed(self, jobs: int, chars: int) -> None:
        """
        Record that the arguments of *jobs* jobs have *chars* characters. The average rises at once and falls slowly.
        """
        average = chars / jobs
        weight = 1 if average > self._average_chars else WEIGHT
        self._average_chars += weight * (average - self._average_chars)

    def finished(self, jobs: int, seconds: float) -> None:
        """Record that *jobs* jobs (at least one) have finished since the last call, taking *seconds* in total."""
        # Average the batch instead of adding its jobs one by one. Among thousands of short jobs, a few are delayed by
        # other threads, and the buffer would collapse whenever one of those came last.
        self._latest_seconds = seconds / jobs
        self._average_seconds += (1 - (1 - WEIGHT) ** jobs) * (self._latest_seconds - self._average_seconds)

    def expected_wait(self, unfinished: int) -> float:
        """Return the seconds until the last of *unfinished* jobs starts, if they take as long as recent ones."""
        return max(unfinished / self._slots - 1, 0) * max(self._average_seconds, self._latest_seconds)

    def limit(self, *, is_postponing: bool) -> None:
        self._max_buffered = MAX_BUFFERED_WHILE_POSTPONING if is_postponing else MAX_BUFFERED

    def stalled(self) -> None:
        """Stop prefetching, because buffered jobs didn't get a slot in time."""
        self._average_seconds = max(self._average_seconds, BUFFERED_SECONDS)

    def wanted(self, unfinished: int) -> int:
        """
        Return how many jobs to claim while *unfinished* jobs are in flight; zero if the buffer is still mostly full.
        """
        buffer = min(
            int(self._slots * BUFFERED_SECONDS / max(self._average_seconds, 1e-6)) - self._slots,
            int(MAX_BUFFERED_CHARS / max(self._average_chars, 1.0)),
            self._max_buffered,
        )
        if buffer <= 0:
            return max(min(self._slots - unfinished, MAX_FILLED_SLOTS), 0)
        room = self._slots + buffer - unfinished
        return min(room, buffer + MAX_FILLED_SLOTS) if room > min(buffer - buffer // 2, LARGE_CLAIM) else 0
