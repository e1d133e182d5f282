"""
Signal handling for a child whose only slot is its main thread.

Only that thread can install signal handlers, and only there does a signal end a blocking call such as ``time.sleep()``.
`wake` uses this to deliver an interruption. `SignalState` undoes what a task has changed, so that the next job finds
the worker's handlers and no alarm.
"""

import _signal  # type: ignore[import-not-found]
import signal
import threading
from collections.abc import Callable
from types import FrameType, TracebackType

# Programs rarely use this signal, and by default it is ignored. It is harmless whatever a task does to its handler.
WAKE_SIGNAL = signal.SIGURG

_SIGNALS = tuple(map(int, signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))
_TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)  # alarm() uses the first


def wake(thread: int) -> None:
    """If *thread* is the main thread, end its blocking call so that it receives its pending exception."""
    if thread == threading.main_thread().ident:
        signal.pthread_kill(thread, WAKE_SIGNAL)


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

    *on_restore* is called after handlers were restored, to reinstall those that C code had set.
    """

    def __init__(self, on_restore: Callable[[], object] = lambda: None) -> None:
        if not callable(signal.getsignal(WAKE_SIGNAL)):
            signal.signal(WAKE_SIGNAL, _on_wake)
        self._on_restore = on_restore
        self._handlers = _handlers()
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._idle_timers = [timer for timer in _TIMERS if not any(signal.getitimer(timer))]  # a profiler may use one
        self._wakeup_descriptor = signal.set_wakeup_fd(-1)
        signal.set_wakeup_fd(self._wakeup_descriptor)

    def restore(self) -> None:
        """Undo any changes. This runs after every job, and takes a few microseconds if there are none."""
        for timer in self._idle_timers:
            signal.setitimer(timer, 0)
        if (handlers := _handlers()) != self._handlers:
            for number, handler, before in zip(_SIGNALS, handlers, self._handlers, strict=True):
                if handler != before:
                    _signal.signal(number, _signal.SIG_DFL if before is None else before)  # None: not set from Python
            signal.set_wakeup_fd(self._wakeup_descriptor)
            self._on_restore()
        _signal.pthread_sigmask(_signal.SIG_SETMASK, self._mask)


def _handlers() -> list[object]:
    # The functions in `signal` convert their results to enums, which takes longer than a no-op job.
    return list(map(_signal.getsignal, _SIGNALS))
