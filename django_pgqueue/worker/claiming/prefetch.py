"""
How many jobs a child claims at a time.

As many as it has slots, and on top of that what the slots will finish in a tenth of a second: short jobs
come in large batches, long ones are never hoarded. Nor are large ones, because a buffer is memory.
"""

from django_pgqueue.worker.config import MAX_BUFFERED

BUFFERED_SECONDS = 0.1
LARGE_CLAIM = 1_000  # a claim of more jobs than this is worth its cost, even if half of the buffer is left
MAX_BUFFERED_CHARS = 16_000_000  # of arguments
WEIGHT = 0.05  # of the newest job in an average


class Prefetch:
    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._average_seconds = BUFFERED_SECONDS  # of a job; with this value there is no buffer
        self._average_chars = 0.0  # of a job's arguments

    def claimed(self, jobs: int, chars: int) -> None:
        """Learn how many *chars* the arguments of these *jobs* have: from large ones at once, from small slowly."""
        average = chars / jobs
        weight = 1 if average > self._average_chars else WEIGHT
        self._average_chars += weight * (average - self._average_chars)

    def finished(self, jobs: int, seconds: float) -> None:
        """Learn from the *jobs*, at least one, that have ended since the last time. They took *seconds* together."""
        # Not one after the other. Of thousands of short jobs, a few stand still while another thread runs, and whenever
        # one of these was among the last, the buffer would all but vanish.
        self._average_seconds += (1 - (1 - WEIGHT) ** jobs) * (seconds / jobs - self._average_seconds)

    def stalled(self) -> None:
        """Learn that buffered jobs found no slot in time."""
        self._average_seconds = max(self._average_seconds, BUFFERED_SECONDS)

    def wanted(self, unfinished: int) -> int:
        """Return how many jobs to claim while so many are *unfinished*; none if there is room for only a few."""
        buffer = min(
            int(self._slots * BUFFERED_SECONDS / max(self._average_seconds, 1e-6)) - self._slots,
            int(MAX_BUFFERED_CHARS / max(self._average_chars, 1.0)),
            MAX_BUFFERED,
        )
        if buffer <= 0:
            return max(self._slots - unfinished, 0)
        room = self._slots + buffer - unfinished
        return room if room > min(buffer - buffer // 2, LARGE_CLAIM) else 0
