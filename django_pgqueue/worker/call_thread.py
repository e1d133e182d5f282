"""
A thread that calls the project's code on behalf of other threads: log handlers, and receivers of signals.

Such code may raise, be slow, or never return. In a thread of its own it delays only the calls that wait behind it.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import copy_context
from queue import Empty, SimpleQueue
from typing import Any

from django_pgqueue.execution.connections import close_obsolete_connections, reset_connections

BACKLOG_THRESHOLD = 1_000  # waiting calls
MAX_QUEUED_CALLS = 20_000  # calls; each may keep an exception with all its frames in memory
HUNG_AFTER_SECONDS = 60.0
FINISH_SECONDS = 1.0

Call = tuple[Any, ...]  # a function, and its arguments


class CallThread:
    """
    A thread called *name* that makes calls one after the other.

    When a call raises, *on_error* is called with the exception and the call.
    """

    def __init__(self, name: str, on_error: Callable[[BaseException, Call], None]) -> None:
        self.dropped = 0
        self._on_error = on_error
        self._calls: SimpleQueue[Call | None] = SimpleQueue()
        self._call_started_at: float | None = None  # monotonic; None between two calls
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)

    @property
    def is_backlogged(self) -> bool:
        """Whether at least FAR_BEHIND calls are waiting."""
        return self._calls.qsize() >= BACKLOG_THRESHOLD

    @property
    def is_hung(self) -> bool:
        """Whether the present call has taken longer than HANGS_AFTER_SECONDS."""
        started_at = self._call_started_at
        return started_at is not None and time.monotonic() - started_at > HUNG_AFTER_SECONDS

    @property
    def is_current(self) -> bool:
        """Whether the calling thread is this one."""
        return threading.current_thread() is self._thread

    def start(self) -> None:
        self._thread.start()

    def add(self, calls: Iterable[Call]) -> None:
        """
        Have *calls* made; return at once. From any thread.

        Calls are dropped, and counted in `dropped`, while MOST_WAITING are waiting, or FAR_BEHIND behind one that
        hangs. This takes no lock, because a task may log something at the moment at which it is interrupted.
        """
        for call in calls:
            if self._calls.qsize() >= MAX_QUEUED_CALLS or (self.is_backlogged and self.is_hung):
                self.dropped += 1
            else:
                self._calls.put(call)

    def finish(self, may_wait: Callable[[], bool]) -> bool:
        """
        Make the waiting calls and end the thread; return whether it has ended.

        This waits for FINISH_SECONDS. After that it goes on waiting while no call hangs and *may_wait*, asked once a
        second, returns true.
        """
        self._calls.put(None)
        self._thread.join(FINISH_SECONDS)
        while self._thread.is_alive() and not self.is_hung and may_wait():
            self._thread.join(1.0)
        return not self._thread.is_alive()

    def drain(self) -> Iterator[Call]:
        """Take the waiting calls away from a thread that hangs, and yield them."""
        with suppress(Empty):
            while True:
                if (call := self._calls.get_nowait()) is not None:
                    yield call
        self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            self._call_started_at = time.monotonic()
            try:
                self._invoke(call)
            except BaseException as error:  # the thread goes on, because other calls are waiting
                with suppress(BaseException):
                    self._on_error(error, call)
            self._call_started_at = None
            del call  # frees its arguments, while this waits for the next

    def _invoke(self, call: Call) -> None:
        try:
            close_obsolete_connections()
            copy_context().run(*call)  # a language or time zone that the call activates ends with the copy
        finally:
            reset_connections()
