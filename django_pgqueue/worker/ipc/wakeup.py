"""Wait for descriptors, and be woken: by poll(), because select() cannot take descriptors beyond 1,023."""

import os
import select
import weakref
from collections.abc import Iterable
from contextlib import suppress


def readable(descriptors: Iterable[int], seconds: float) -> list[int]:
    """Return which of *descriptors* can be read, or are closed at the other end; wait up to *seconds* for one."""
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(seconds * 1_000)]


class Wakeup:
    """
    Ends a thread's wait, from any other thread and from signal handlers.

    If it rings before the wait, that is not lost: the next wait ends at once. *writer* is a descriptor. A byte that is
    written to it rings, too, as `signal.set_wakeup_fd` does for each signal.
    """

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self.writer, False)
        self.close = weakref.finalize(self, _close, self._reader, self.writer)

    def wake(self) -> None:
        with suppress(BlockingIOError):  # a pipe that is full ends the wait, too
            os.write(self.writer, b"!")

    def wait(self, seconds: float, descriptors: Iterable[int] = ()) -> list[int]:
        """Wait until it rings or one of *descriptors* can be read, up to *seconds*. Return those that can be read."""
        ready = readable([self._reader, *descriptors], seconds)
        if self._reader in ready:
            ready.remove(self._reader)
            os.read(self._reader, 4096)
        return ready


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
