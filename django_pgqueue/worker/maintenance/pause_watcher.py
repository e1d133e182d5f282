"""The maintenance routine that polls for paused queues and for a drain, and passes changes on to the children."""

import logging
from collections.abc import Callable

import psycopg

from django_pgqueue.db import paused_queues, workers
from django_pgqueue.db.base import is_privilege_missing, is_schema_missing
from django_pgqueue.db.connection import Session
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess

from .drain import Drain

logger = logging.getLogger("django_pgqueue")

POLL_INTERVAL_SECONDS = 2.0  # independent of the POLL_SECONDS option
NOT_READY_PAUSE_SECONDS = 60.0


class PauseWatcher:
    """
    Watch the pauses and the *drain* of the worker *name*. *children* returns its live child processes.

    A child reads the pauses itself before its first claim, and afterwards whenever it is told to.
    """

    def __init__(
        self,
        config: WorkerConfig,
        name: str,
        session: Session,
        children: Callable[[], list[ChildProcess]],
        drain: Drain,
    ) -> None:
        self.has_expiring_jobs = False  # the poll reads this too, so that expiry costs no statement unless it is used
        self._config = config
        self._name = name
        self._session = session
        self._children = children
        self._drain = drain
        self._pauses: list[paused_queues.Pause] = []
        self._unnotified: list[ChildProcess] = []  # children whose pipe was full
        self._is_acknowledged = True  # all children were notified, and the database records that

    def poll(self) -> float:
        """Notify the children if a pause has begun or ended. Return the seconds until the next poll."""
        try:
            with self._session.single() as connection:
                polled = workers.poll(connection, self._config.backend, self._name)
        except psycopg.Error as error:
            if is_schema_missing(error) or is_privilege_missing(error):  # the scheduler logs this
                return NOT_READY_PAUSE_SECONDS
            raise
        pauses, self.has_expiring_jobs = polled.pauses, polled.has_expiring_jobs
        if polled.has_row:  # otherwise the next report restores the row, with the drain
            self._drain.update(polled.drained_at)
        if pauses != self._pauses:
            self._log_changes(pauses)
            self._pauses = pauses
            self._unnotified = self._children()
            self._is_acknowledged = False
        live = self._children()
        self._unnotified = [child for child in self._unnotified if child in live and not child.refresh_pauses()]
        if not self._is_acknowledged and not self._unnotified:
            with self._session.single() as connection:
                paused_queues.acknowledge(connection, self._config.backend, self._name)
            self._is_acknowledged = True
        return POLL_INTERVAL_SECONDS

    def _log_changes(self, pauses: list[paused_queues.Pause]) -> None:
        for pause in pauses:
            if pause not in self._pauses:
                logger.log(logging.WARNING if pause.is_outage else logging.INFO, "The queue %s.", pause)
        for queue_name in {pause.queue_name for pause in self._pauses} - {pause.queue_name for pause in pauses}:
            logger.info("The queue %r is no longer paused.", queue_name)
