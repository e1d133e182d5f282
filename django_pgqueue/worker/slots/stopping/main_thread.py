"""
Signal handling for a child whose only slot is its main thread.

Only that thread can install signal handlers, and only there does a signal end a blocking call such as ``time.sleep()``.
`wake` uses this to deliver an interruption. `SignalState` undoes what a task has changed, so that the next job finds
the worker's handlers and no alarm.

The signal is SIGURG, which programs rarely use. By default it is ignored, so it is harmless whatever a task does to its
handler.
"""

import _signal  # type: ignore[import-not-found]
import signal
import threading
from collections.abc import Callable
from functools import cache
from types import FrameType, TracebackType
from typing import Any

from django_pgqueue.worker.system import unix

_changes: set[object] = set()  # the functions that were called since the last restore


def wake(thread: int) -> None:
    """If *thread* is the main thread, end its blocking call so that it receives its pending exception."""
    if thread == threading.main_thread().ident:
        unix.signal.pthread_kill(thread, unix.signal.SIGURG)


def _on_wake(number: int, frame: FrameType | None) -> None:
    """Do nothing. Python raises the pending exception on entering this function, instead of repeating the call."""


def remove_handler_frame(traceback: TracebackType | None) -> None:
    """Make *traceback* end at the call that `wake` ended, because errors are grouped by their innermost function."""
    while traceback is not None and traceback.tb_next is not None:
        if traceback.tb_next.tb_frame.f_code is _on_wake.__code__:
            traceback.tb_next = None
        traceback = traceback.tb_next


class SignalState:
    """
    The process's signal handlers and timers, and the main thread's signal mask, at the time of creation.

    *on_restore* is called after they were restored, to reinstall handlers that C code had set.
    """

    def __init__(self, on_restore: Callable[[], object] = lambda: None) -> None:
        if not callable(signal.getsignal(unix.signal.SIGURG)):
            signal.signal(unix.signal.SIGURG, _on_wake)
        self._on_restore = on_restore
        self._handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}
        self._mask = unix.signal.pthread_sigmask(unix.signal.SIG_BLOCK, ())
        # alarm() uses the first of these.
        timers = (unix.signal.ITIMER_REAL, unix.signal.ITIMER_VIRTUAL, unix.signal.ITIMER_PROF)
        # A timer that is already running, such as a profiler's, is left alone.
        self._idle_timers = [timer for timer in timers if not any(unix.signal.getitimer(timer))]
        self._wakeup_descriptor = signal.set_wakeup_fd(-1)
        signal.set_wakeup_fd(self._wakeup_descriptor)
        patch_signal_functions()
        _changes.clear()

    def restore(self) -> None:
        """Undo any changes. This runs after every job, and makes one system call if there are none."""
        if unix.signal.ITIMER_REAL in self._idle_timers:
            unix.signal.alarm(0)
        if not _changes:
            return
        for timer in self._idle_timers:
            unix.signal.setitimer(timer, 0)
        for number, handler in self._handlers.items():
            if signal.getsignal(number) != handler:
                signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: not set from Python
        signal.set_wakeup_fd(self._wakeup_descriptor)
        unix.signal.pthread_sigmask(unix.signal.SIG_SETMASK, self._mask)
        self._on_restore()
        _changes.clear()


@cache
def patch_signal_functions() -> None:
    """
    Record calls of the functions that change handlers and the mask. Comparing all of these would slow down short jobs.

    The public functions look up those in ``_signal`` on each call, so it doesn't matter when a task imported them.
    """

    def recording(function: Callable[..., Any]) -> Callable[..., Any]:
        def record_and_call(*args: Any) -> Any:
            _changes.add(function)
            return function(*args)

        return record_and_call

    _signal.signal = recording(_signal.signal)
    _signal.pthread_sigmask = recording(_signal.pthread_sigmask)
