"""
The signals that ask a worker to stop, and the one that says that a child has ended.

The first signal asks for an orderly end, the second for an end at once. Both are counted from the beginning of the
command, before Django's checks and long before there is a child. A handler only counts, and wakes the main thread.

In a container the worker may be PID 1. To that process the system delivers only signals that have a handler, and leaves
it to reap orphans.
"""

import os
import signal
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType

from django_pgqueue.worker.ipc.protocol import STOP_SIGNALS
from django_pgqueue.worker.ipc.wakeup import Wakeup

EXIT_FORCED = 3


class ShutdownSignals:
    """
    For the main thread. *count* is how often the worker was asked to stop.

    Until the supervisor sets *are_heeded* and looks at the count, a second signal ends the process here.
    """

    def __init__(self) -> None:
        self.count = 0
        self.is_supervised = False
        self._wakeup: Wakeup | None = None

    def watch(self) -> None:
        """Install the handlers, if they are not installed yet."""
        if self._wakeup is not None:
            return
        self._wakeup = Wakeup()
        signal.set_wakeup_fd(self._wakeup.writer, warn_on_full_buffer=False)  # Python writes a byte for each signal
        for number in STOP_SIGNALS:
            signal.signal(number, self._on_signal)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)  # without a handler no byte is written

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Watch the signals in this block. Afterwards restore the handlers of the code that called the command."""
        if self._wakeup is not None:  # installed by `watch`, for as long as the process lives
            yield
            return
        before = {number: signal.getsignal(number) for number in (*STOP_SIGNALS, signal.SIGCHLD)}
        wakeup_before = signal.set_wakeup_fd(-1)
        self.watch()
        try:
            yield
        finally:
            signal.set_wakeup_fd(wakeup_before)
            for number, handler in before.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: it was not Python's
            assert self._wakeup is not None
            self._wakeup.close()
            self._wakeup = None

    def sleep(self, seconds: float, descriptors: Sequence[int]) -> None:
        """Sleep until a signal arrives or one of the descriptors *voices* is readable, up to *seconds*."""
        assert self._wakeup is not None
        self._wakeup.wait(seconds, descriptors)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.count += 1
        if self.count > 1 and not self.is_supervised:
            os._exit(EXIT_FORCED)  # nothing is claimed yet


def reap_orphans(children: Collection[int]) -> None:
    """
    If this process is PID 1, reap dead processes that are not among *children*.

    A process that a task has started becomes a child of PID 1 when its parent ends, and would stay as a zombie.
    """
    if os.getpid() != 1:
        return
    while True:
        try:
            dead = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return
        if dead is None or dead.si_pid in children:  # its `ChildManager` reaps it, and the next call goes on
            return
        os.waitpid(dead.si_pid, 0)
