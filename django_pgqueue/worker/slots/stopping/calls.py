"""
Interrupt a function that a task has passed to another thread.

Unlike the task, such a *call* is interrupted only while it waits for a query or a program. It gets the `Interruption`
in place of the query's error or the program's result.
"""

import asyncio
import threading
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from types import FrameType
from typing import Any, NoReturn

from django_pgqueue.core import clock
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution import thread_holds
from django_pgqueue.execution.query_cancel import before_next_error, is_running_statement
from django_pgqueue.worker.slots.frames import frames_of
from django_pgqueue.worker.slots.interruption import REPEAT_SECONDS, cancel_statements, raise_in
from django_pgqueue.worker.slots.thread_connections import wrappers_of


class OffloadedCall:
    """A call that is stopped at the monotonic time *stop_at*. Hold its thread for `cancel_query` and `send`."""

    stop_at = inf
    # Whether `stop` last found it waiting for a query or program. True at first, which stops such a wait at once.
    was_waiting = True
    _interrupted_at = -inf
    _thread: threading.Thread | None = None
    _frames: Sequence[FrameType] = ()  # See `SyncTaskCall.cut_off`.

    @property
    def thread(self) -> threading.Thread | None:
        """The call's thread, while it is running."""
        return self._thread

    @property
    def was_interrupted(self) -> bool:
        return self._interrupted_at > -inf

    @property
    def is_cleaning_up(self) -> bool:
        return clock.now() < self._interrupted_at + REPEAT_SECONDS

    @property
    def is_due(self) -> bool:
        return self.stop_at <= clock.now() and self._may_interrupt

    @property
    def _may_interrupt(self) -> bool:
        thread = self.thread
        return thread is not None and not thread_holds.is_protected(thread)

    def cancel_query(self, thread: threading.Thread, reason: type[Interruption]) -> None:
        """Cancel the running statement, which then raises *reason* unless it completes first."""
        before_next_error(thread, partial(self._raise_if_running, reason))
        cancel_statements(wrappers_of(thread))

    def send(self, thread: threading.Thread, reason: type[Interruption]) -> bool:
        """Raise *reason* when the thread's wait ends. Return ``False`` if the call has ended by now."""
        frames = frames_of(thread)
        if not self._may_interrupt:
            return False
        self._frames = frames
        self.begin_cleanup()
        raise_in(thread, reason)
        return True

    def raise_here(self, reason: type[Interruption]) -> NoReturn:
        """Raise *reason* from within the call."""
        self.begin_cleanup()
        raise reason

    def _raise_if_running(self, reason: type[Interruption]) -> None:
        if self._may_interrupt:  # Otherwise the statement completed, and this is the error of a later one.
            self.raise_here(reason)

    def begin_cleanup(self) -> None:
        """Record that the call has been interrupted. It gets as much time for its cleanup as a task does."""
        self._interrupted_at = clock.now()
        self.stop_at = self._interrupted_at + REPEAT_SECONDS

    def _end(self) -> None:
        self._thread = None
        thread_holds.wait_while_held()
        self._frames = ()


class WorkerCall(OffloadedCall):
    """
    A call in one of the worker's threads, from ``sync_to_async()`` or ``asyncio.to_thread()``.

    It *is_cleanup* if the task made it after being interrupted. One that *is_record* of an effect is never stopped.
    """

    def __init__(self, *, is_cleanup: bool, is_record: bool) -> None:
        self.is_cleanup = is_cleanup
        self.is_record = is_record

    def run(self, function: Callable[[], Any]) -> Any:
        try:
            try:
                self._thread = threading.current_thread()
                return function()
            finally:
                self._end()
        except Interruption as interruption:
            self._end()  # The interruption may have arrived during the first call.
            if self.was_interrupted:  # A coroutine is waiting for the result, and expects asyncio's exception.
                raise asyncio.CancelledError from interruption
            raise


def is_in_query(thread: threading.Thread) -> bool:
    return any(is_running_statement(wrapper.connection) for wrapper in wrappers_of(thread))
