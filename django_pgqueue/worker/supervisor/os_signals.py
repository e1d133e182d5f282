"""
The supervisor's handling of SIGTERM, SIGINT and SIGCHLD.

The first request to stop starts a graceful shutdown, and the second forces it. Both are counted from the start of
the command, before Django's system checks run. A handler only counts the signal and wakes the main thread.

In a container the worker may be PID 1, which receives only the signals that it has handlers for, and must reap orphans.
"""

import os
import signal
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

from django_pgqueue.core.stop_requests import StopRequests
from django_pgqueue.worker.ipc.protocol import STOP_SIGNALS
from django_pgqueue.worker.ipc.wakeup import Wakeup
from django_pgqueue.worker.system import CHILD_EXIT_SIGNALS, unix

EXIT_FORCED = 3


class ShutdownSignals(StopRequests):
    """
    Counts requests to stop in *count*. Used on the main thread.

    Until the supervisor sets *is_supervised* and starts checking the count, a second one exits the process directly.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_supervised = False
        self._wakeup: Wakeup | None = None
        self._handlers_before: dict[int, Any] = {}
        self._wakeup_before = -1

    def watch(self) -> None:
        """Install the handlers. Call this again after the system checks, whose imports may have replaced them."""
        if self._wakeup is None:
            self._wakeup = Wakeup()
            self._handlers_before = {each: signal.getsignal(each) for each in (*STOP_SIGNALS, *CHILD_EXIT_SIGNALS)}
            self._wakeup_before = signal.set_wakeup_fd(-1)
        signal.set_wakeup_fd(self._wakeup.writer, warn_on_full_buffer=False)  # Python writes a byte for each signal
        for number in STOP_SIGNALS:
            signal.signal(number, self._on_signal)
        # Python writes to the wakeup descriptor only for signals that have a handler.
        for number in CHILD_EXIT_SIGNALS:
            signal.signal(number, lambda number, frame: None)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Handle signals inside this block, and restore the caller's handlers afterward."""
        if self._wakeup is not None:  # `watch` installed them for the life of the process
            yield
            return
        self.watch()
        try:
            yield
        finally:
            self.restore()

    def restore(self) -> None:
        """Undo `watch`."""
        signal.set_wakeup_fd(self._wakeup_before)
        for number, handler in self._handlers_before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: not set from Python
        assert self._wakeup is not None
        self._wakeup.close()
        self._wakeup = None

    def sleep(self, seconds: float, descriptors: Sequence[int]) -> None:
        """Sleep until a signal arrives or one of *descriptors* is readable, for at most *seconds*."""
        assert self._wakeup is not None
        self._wakeup.wait(seconds, descriptors)

    def wake(self) -> None:
        """End `sleep` early. Thread-safe."""
        if (wakeup := self._wakeup) is not None:
            wakeup.wake()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.add(number)
        if self.count > 1 and not self.is_supervised:
            os._exit(EXIT_FORCED)  # nothing is claimed yet


def reap_orphans(children: Collection[int]) -> None:
    """
    Reap exited processes other than *children*.

    A process started by a task is reparented to PID 1 or to a subreaper when its parent exits, and would otherwise
    remain a zombie.
    """
    while True:
        try:
            dead = unix.os.waitid(unix.os.P_ALL, 0, unix.os.WEXITED | unix.os.WNOHANG | unix.os.WNOWAIT)
        except ChildProcessError:
            return
        # A child is reaped by its `ChildProcess`. The next call then finds the remaining orphans.
        if dead is None or dead.si_pid in children:
            return
        os.waitpid(dead.si_pid, 0)
