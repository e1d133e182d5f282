"""
The pipe through which a child sends its supervisor what it has counted.

It sends a line of JSON about once a second, if something has ended. While the pipe is full it goes on counting. So at
most that second is lost when the child is killed.
"""

import os
import time
from contextlib import suppress

from django_pgqueue.core.counters import TaskCounters

SEND_SECONDS = 1.0


class StatsSender:
    """
    For the control loop, which counts in *figures*.

    *descriptor* is ``None`` for a child whose supervisor does not read: there is none, or it is of an earlier release.
    """

    def __init__(self, descriptor: int | None) -> None:
        self.figures = TaskCounters()
        self._descriptor = descriptor
        self._unsent = b""  # what is left of the last line
        self._next_at = 0.0  # monotonic

    def send_due(self) -> None:
        """Send what was counted, unless that was done a moment ago."""
        if (self.figures or self._unsent) and time.monotonic() >= self._next_at:
            self._next_at = time.monotonic() + SEND_SECONDS
            self.send()

    def send(self) -> None:
        """Send what was counted, as far as the pipe has room."""
        if self.figures and not self._unsent:
            self._unsent = self.figures.to_json().encode() + b"\n"
            self.figures = TaskCounters()
        if self._descriptor is None:
            self._unsent = b""
        elif self._unsent:
            with suppress(OSError):  # the pipe is full, or the supervisor is dead
                self._unsent = self._unsent[os.write(self._descriptor, self._unsent) :]


class StatsReader:
    """For the supervisor. *descriptor* must not block."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._begun = b""  # a line whose end has not arrived

    def read(self) -> TaskCounters:
        """Return what the child has sent since the last call."""
        with suppress(BlockingIOError):
            while chunk := os.read(self._descriptor, 65_536):
                self._begun += chunk
        *lines, self._begun = self._begun.split(b"\n")
        figures = TaskCounters()
        for line in lines:
            figures.add_json(line.decode())
        return figures

    def close(self) -> None:
        os.close(self._descriptor)
