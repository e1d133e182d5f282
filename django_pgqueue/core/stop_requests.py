"""
Count requests to stop a process.

One request can arrive as several signals: ``uv run``, ``timeout`` and honcho forward a signal that their whole process
group may also have received.
"""

import signal
from math import inf

from . import clock

REPEAT_SECONDS = 1.0


class StopRequests:
    """A SIGTERM within REPEAT_SECONDS of a request is part of it. Any other signal adds to the *count*."""

    def __init__(self) -> None:
        self.count = 0
        self._latest_at = -inf

    def add(self, number: int) -> bool:
        """Record the signal *number*, and return whether it is a new request."""
        now = clock.now()
        if number == signal.SIGTERM and now < self._latest_at + REPEAT_SECONDS:
            return False
        self._latest_at = now
        self.count += 1
        return True
