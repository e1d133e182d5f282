"""What a child tells its supervisor: single bytes in a pipe, and moments in the claim table."""

import os
import time
from contextlib import suppress

from django_pgqueue.worker.ipc.claim_table import ClaimTable
from django_pgqueue.worker.ipc.protocol import MORE_JOBS, RESTS

# A busy child would say after each claim that there are more jobs, and each time the supervisor would have to wake up.
MORE_JOBS_PAUSE_SECONDS = 0.02


class Reports:
    """For the control loop. *descriptor* is that of the pipe; ``None`` for a child without a supervisor."""

    def __init__(self, descriptor: int | None, claim_table: ClaimTable) -> None:
        self._descriptor = descriptor
        self._claim_table = claim_table
        self._told_rest = 0.0
        self._may_say_more_at = 0.0  # monotonic
        self.next_at = float("inf")  # when `send_due` has something to say, monotonic

    def claimed(self, *, has_all: bool) -> None:
        """Say, not too often, that there may be more jobs. *has_all* is whether a claim got all that it wanted."""
        self.next_at = max(time.monotonic(), self._may_say_more_at) if has_all else float("inf")
        self.send_due()

    def send_due(self) -> None:
        """Say what had to wait, if it is time."""
        now = time.monotonic()
        if now >= self.next_at:
            self.next_at = float("inf")
            self._may_say_more_at = now + MORE_JOBS_PAUSE_SECONDS
            self.say(MORE_JOBS)

    def tell_rest(self, rests_since: float) -> None:
        """Tell since when the child has a free slot and no job for it, zero if it has none."""
        before, self._told_rest = self._told_rest, rests_since
        if rests_since != before:
            self._claim_table.note(rests_since=rests_since)
            if rests_since and not before:
                self.say(RESTS)

    def say(self, word: bytes) -> None:
        if self._descriptor is not None:
            with suppress(OSError):  # a pipe that is full wakes the supervisor, too
                os.write(self._descriptor, word)
