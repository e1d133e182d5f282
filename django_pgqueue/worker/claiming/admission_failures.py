"""Track a child's failing admission checks: when to retry them, and when to tell the log and the health check."""

import logging

from django_pgqueue.core import clock
from django_pgqueue.core.backoff import DoublingDelay
from django_pgqueue.core.text import one_line
from django_pgqueue.core.throttle import WARNING_INTERVAL_SECONDS
from django_pgqueue.db.base import is_lock_conflict
from django_pgqueue.db.client.explanations import describe
from django_pgqueue.db.client.reconnect import FIRST_WARNING_SECONDS

logger = logging.getLogger("django_pgqueue")

FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 5.0


class AdmissionFailures:
    """A series of failures *since* a monotonic time, or ``None``. *reported_at* is zero until it has been logged."""

    def __init__(self) -> None:
        self.since: float | None = None
        self.last_at = 0.0
        self.reported_at = 0.0
        self._backoff = DoublingDelay(FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)

    def add(self, error: BaseException) -> float:
        """Record a failure, and return the seconds until the next try."""
        self.last_at = now = clock.now()
        if self.since is None:  # The error may belong to one row, or to an outcome in the same round trip.
            self.since = now
            return 0.0
        is_brief_lock = is_lock_conflict(error) and now < self.since + FIRST_WARNING_SECONDS
        if not is_brief_lock and (not self.reported_at or now >= self.reported_at + WARNING_INTERVAL_SECONDS):
            self.reported_at = now
            logger.warning("Jobs with a key, a limit or dependencies wait, because admission fails. %s", _cause(error))
        return self._backoff.next()

    def end(self) -> None:
        if self.reported_at:
            logger.info("Admission works again.")
        self.since, self.reported_at = None, 0.0
        self._backoff.reset()


def _cause(error: BaseException) -> str:
    if is_lock_conflict(error):
        return f"A table is locked, or the database is overloaded ({one_line(error)})."
    return describe(error)
