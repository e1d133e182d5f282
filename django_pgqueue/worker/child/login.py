"""
Keep a child from claiming jobs while its tasks can't log in to the jobs database.

Open sessions survive a change of the password, so the child could otherwise claim and fail every job in its queues. It
keeps its own session, to finalize the jobs that are running.
"""

import logging
from collections.abc import Callable
from contextlib import closing

import psycopg

from django_pgqueue.core import clock
from django_pgqueue.core.backoff import DoublingDelay
from django_pgqueue.core.names import session_name
from django_pgqueue.core.outcomes import DatabaseFault, Outcome, Released
from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.client.reconnect import FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS, Stall
from django_pgqueue.execution.connections.logins import is_server_full

logger = logging.getLogger("django_pgqueue")


class LoginCheck:
    """
    *is_refused* is true from a task's failure to log in to *database* until a login works again.

    *call_at* is `ControlLoop.call_at`, which schedules those tries.
    """

    def __init__(self, database: str, call_at: Callable[[float, Callable[[], None]], None]) -> None:
        self.is_refused = False
        self.session = Session(database, session_name("login"))
        self._call_at = call_at
        self._delay = DoublingDelay(FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
        self._stall = Stall("log in, and has claimed no jobs,")

    def collect(self, outcome: Outcome) -> None:
        """Take note of the *outcome* of a failed attempt."""
        if isinstance(outcome, Released) and outcome.fault is DatabaseFault.REFUSED_LOGIN and not self.is_refused:
            self.is_refused = True
            logger.warning("Claiming no jobs until a login works. If the password has changed, restart this worker.")
            self._delay.reset()
            self._call_at(0.0, self._try_login)

    def _try_login(self) -> None:
        try:
            with closing(self.session), self.session.single():
                pass
        except psycopg.Error as error:
            if not is_server_full(error):  # tasks wait for a free connection themselves
                self._stall.failed(error)
                self._call_at(clock.now() + self._delay.next(), self._try_login)
                return
        self.is_refused = False
        self._stall.recovered()
        logger.info("Logins are no longer refused. Claiming jobs again.")
