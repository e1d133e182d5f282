"""Interruptible waits for file descriptors. They use poll(), because select() fails for descriptors above 1,023."""

import os
import select
import weakref
from collections.abc import Iterable
from contextlib import suppress


def readable(descriptors: Iterable[int], seconds: float) -> list[int]:
    """Wait up to *seconds* and return those *descriptors* that are readable or closed at the other end."""
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(seconds * 1_000)]


class Wakeup:
    """
    A self-pipe that lets other threads and signal handlers end a thread's wait.

    A wakeup that comes before the wait is not lost: the next wait returns immediately. Writing a byte to the descriptor
    *writer* has the same effect as `wake`, so it can be passed to `signal.set_wakeup_fd`.
    """

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self.writer, False)
        self.close = weakref.finalize(self, _close, self._reader, self.writer)

    def wake(self) -> None:
        if self.close.alive:
            with suppress(BlockingIOError):  # A full pipe already ends the wait.
                os.write(self.writer, b"!")

    def wait(self, seconds: float, descriptors: Iterable[int] = ()) -> list[int]:
        """Wait up to *seconds* for `wake` or for one of *descriptors* to be readable. Return the readable ones."""
        ready = readable([self._reader, *descriptors], seconds)
        if self._reader in ready:
            ready.remove(self._reader)
            os.read(self._reader, 4096)
        return ready


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
