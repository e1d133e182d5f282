"""Interruptible waits for file descriptors."""

import weakref
from collections.abc import Iterable
from contextlib import suppress

from django_pgqueue.core.system import wait_until_ready
from django_pgqueue.worker import system


class Wakeup:
    """
    A self-pipe that lets other threads and signal handlers end a thread's wait.

    A wakeup that comes before the wait is not lost: the next wait returns immediately. Writing a byte to the descriptor
    *writer* has the same effect as `wake`, so it can be passed to `signal.set_wakeup_fd`.
    """

    def __init__(self) -> None:
        self._reader, self.writer = system.create_pipe()
        self.close = weakref.finalize(self, _close, self._reader, self.writer)
        self.close.atexit = False  # Threads and signal handlers still write to the pipe while exit hooks run.

    def wake(self) -> None:
        if self.close.alive:
            with suppress(BlockingIOError):  # A full pipe already ends the wait.
                system.write_pipe(self.writer, b"!")

    def wait(self, seconds: float, descriptors: Iterable[int] = ()) -> list[int]:
        """Wait up to *seconds* for `wake` or for one of *descriptors* to be readable. Return the readable ones."""
        ready = wait_until_ready([self._reader, *descriptors], seconds)
        if self._reader in ready:
            ready.remove(self._reader)
            system.read_pipe(self._reader, 4096)
        return ready


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        system.close_pipe(descriptor)
