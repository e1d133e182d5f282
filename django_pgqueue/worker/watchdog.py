"""
Abort database calls that get no response.

The server cancels a statement that takes too long, but if the network drops the response, only another thread can end
the wait. Every worker process runs one watchdog.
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
                session.abort_if_overdue(time.monotonic())
