"""
The kinds of background thread that the supervisor and its children share.

`RestartingThread` is the base of threads that a worker depends on, such as the one that renews leases.

Every worker process has one `Watchdog`. The server cancels a statement that takes too long, but if the network drops
the response, only another thread can end the wait.

A `SerialThread` calls project code: log handlers and signal receivers. Such code may raise, be slow or never return. On
its own thread it delays only the calls queued behind it.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

from django_pgqueue.core import clock
from django_pgqueue.db.client.connection import Session
from django_pgqueue.execution import startup
from django_pgqueue.execution.connections.wrappers import close_obsolete_connections, reset_connections

logger = logging.getLogger("django_pgqueue")

RESTART_DELAY_SECONDS = 1.0


class RestartingThread(threading.Thread):
    """
    Runs `work` until it returns. Any exception is logged, and `work` is called again.

    It is a daemon thread, so it never keeps the process from exiting.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name=name, daemon=True)

    def work(self) -> None:
        raise NotImplementedError

    def run(self) -> None:
        while True:
            try:
                return self.work()
            except BaseException:
                with suppress(BaseException):
                    logger.exception("Thread %s failed; restarting it.", self.name)
            time.sleep(RESTART_DELAY_SECONDS)


MAX_INTERVAL_SECONDS = 1.0
MIN_INTERVAL_SECONDS = 0.05


class Watchdog(RestartingThread):
    """
    Checks *sessions* several times within the shortest of their timeouts, and at least once a second.

    *on_tick* is called at each check. A child uses it to show the supervisor that its interpreter is running.
    """

    def __init__(self, sessions: Iterable[Session], on_tick: Callable[[], object] = lambda: None) -> None:
        super().__init__("pgqueue-watchdog")
        self._sessions = list(sessions)
        self._on_tick = on_tick
        shortest = min(session.limit_seconds for session in self._sessions)
        self._interval = max(min(shortest / 4, MAX_INTERVAL_SECONDS), MIN_INTERVAL_SECONDS)
        self._stopping = threading.Event()

    def stop(self) -> None:
        """Stop the thread and wait for it to exit."""
        self._stopping.set()
        self.join()

    def work(self) -> None:
        while not self._stopping.wait(self._interval):
            self._on_tick()
            for session in self._sessions:
                session.abort_if_overdue(clock.now())


BACKLOG_THRESHOLD = 1_000  # queued calls
MAX_QUEUED_CALLS = 20_000  # each may keep an exception and all its frames in memory
HUNG_AFTER_SECONDS = 60.0
FINISH_SECONDS = 1.0

QueuedCall = tuple[Any, ...]  # a function followed by its arguments


class SerialThread:
    """
    A daemon thread that runs queued calls in order.

    If a call raises, *on_error* receives the exception and the call.
    """

    def __init__(self, name: str, on_error: Callable[[BaseException, QueuedCall], None]) -> None:
        self.dropped = 0
        self._on_error = on_error
        self._calls: SimpleQueue[QueuedCall | None] = SimpleQueue()
        self._call_started_at: float | None = None  # monotonic; None between calls
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)

    @property
    def is_backlogged(self) -> bool:
        """Whether at least BACKLOG_THRESHOLD calls are queued."""
        return self._calls.qsize() >= BACKLOG_THRESHOLD

    @property
    def is_hung(self) -> bool:
        """Whether the current call has been running for more than HUNG_AFTER_SECONDS."""
        started_at = self._call_started_at
        return started_at is not None and clock.now() - started_at > HUNG_AFTER_SECONDS

    @property
    def is_current(self) -> bool:
        """Whether the caller is running on this thread."""
        return threading.current_thread() is self._thread

    def start(self) -> None:
        self._thread.start()

    def add(self, calls: Iterable[QueuedCall]) -> None:
        """
        Queue *calls* without blocking. Thread-safe.

        Calls are dropped, and counted in `dropped`, while the queue is full or is backlogged behind a hung call. This
        must not take a lock, because a task can be interrupted while it is logging.
        """
        for call in calls:
            if self._calls.qsize() >= MAX_QUEUED_CALLS or (self.is_backlogged and self.is_hung):
                self.dropped += 1
            else:
                self._calls.put(call)

    def flush(self, until: float) -> None:
        """Wait for the calls that are queued now, at most until the monotonic time *until*."""
        is_done = threading.Event()
        self.add([(is_done.set,)])
        is_done.wait(max(until - clock.now(), 0.0))

    def finish(self, may_wait: Callable[[], bool]) -> bool:
        """
        Run the queued calls and stop the thread. Return whether it has stopped.

        Wait for FINISH_SECONDS, then keep waiting as long as no call is hung and *may_wait*, called once a second,
        returns true.
        """
        self._calls.put(None)
        self._thread.join(FINISH_SECONDS)
        while self._thread.is_alive() and not self.is_hung and may_wait():
            self._thread.join(1.0)
        return not self._thread.is_alive()

    def drain(self) -> Iterator[QueuedCall]:
        """Remove and yield the calls that are queued behind a hung one."""
        with suppress(Empty):
            while True:
                if (call := self._calls.get_nowait()) is not None:
                    yield call
        self._calls.put(None)

    def _work(self) -> None:
        startup.prepare_thread()
        while (call := self._calls.get()) is not None:
            self._call_started_at = clock.now()
            try:
                self._invoke(call)
            except BaseException as error:  # the remaining calls must still run
                with suppress(BaseException):
                    self._on_error(error, call)
            self._call_started_at = None
            del call  # free its arguments while waiting for the next call

    def _invoke(self, call: QueuedCall) -> None:
        try:
            close_obsolete_connections()
            startup.new_context().run(*call)  # confines any language or time zone that the call activates
        finally:
            reset_connections()
