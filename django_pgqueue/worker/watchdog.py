"""
The thread of each process of a worker that breaks off waits for a lost network.

The server ends a statement that takes too long. But if its answer is lost on the way, only another thread can end the
wait.
"""

import threading
import time
from collections.abc import Callable, Iterable

from django_pgqueue.db.connection import Session

from .threads import RestartingThread

MAX_INTERVAL_SECONDS = 1.0
MIN_INTERVAL_SECONDS = 0.05


class Watchdog(RestartingThread):
    """
    Looks at the *sessions* several times within the shortest of their limits, and at least once a second.

    *each_turn* is called each time, too. A child gives a sign of life by it.
    """

    def __init__(self, sessions: Iterable[Session], on_tick: Callable[[], object] = lambda: None) -> None:
        super().__init__("pgqueue-watchdog")
        self._sessions = list(sessions)
        self._on_tick = on_tick
        shortest = min(session.limit_seconds for session in self._sessions)
        self._interval = max(min(shortest / 4, MAX_INTERVAL_SECONDS), MIN_INTERVAL_SECONDS)
        self._stopping = threading.Event()

    def stop(self) -> None:
        """End the thread, and wait for that."""
        self._stopping.set()
        self.join()

    def work(self) -> None:
        while not self._stopping.wait(self._interval):
            self._on_tick()
            for session in self._sessions:
                session.abort_if_overdue(time.monotonic())
