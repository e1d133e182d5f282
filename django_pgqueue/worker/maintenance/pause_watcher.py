"""The part of upkeep that hears which queues are paused, and has the children look that up."""

import logging
from collections.abc import Callable

import psycopg

from django_pgqueue.db import paused_queues
from django_pgqueue.db.base import is_privilege_missing, is_schema_missing
from django_pgqueue.db.connection import Session
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess

logger = logging.getLogger("django_pgqueue")

LOOK_SECONDS = 2.0  # whatever POLL_SECONDS says
NOT_READY_PAUSE_SECONDS = 60.0


class PausedQueues:
    """
    For upkeep's thread, of the worker *name*. *children* returns those of its children that live now.

    A child looks by itself before its first claim, and after that whenever it is told to.
    """

    def __init__(
        self, config: WorkerConfig, name: str, session: Session, children: Callable[[], list[ChildProcess]]
    ) -> None:
        self._config = config
        self._name = name
        self._session = session
        self._children = children
        self._pauses: list[paused_queues.Pause] = []
        self._untold: list[ChildProcess] = []  # their pipes were full
        self._is_heeded = True  # by all children, and that is written

    def look(self) -> float:
        """Tell the children if a pause has begun or ended. Return the seconds until the next look."""
        try:
            with self._session.single() as connection:
                pauses = paused_queues.pauses(connection, self._config.backend)
        except psycopg.Error as error:
            if is_schema_missing(error) or is_privilege_missing(error):  # which the scheduler has said
                return NOT_READY_PAUSE_SECONDS
            raise
        if pauses != self._pauses:
            self._log_changes(pauses)
            self._pauses = pauses
            self._untold = self._children()
            self._is_heeded = False
        living = self._children()
        self._untold = [child for child in self._untold if child in living and not child.refresh_pauses()]
        if not self._is_heeded and not self._untold:
            with self._session.single() as connection:
                paused_queues.acknowledge(connection, self._config.backend, self._name)
            self._is_heeded = True
        return LOOK_SECONDS

    def _log_changes(self, pauses: list[paused_queues.Pause]) -> None:
        for pause in pauses:
            if pause not in self._pauses:
                logger.log(logging.WARNING if pause.is_outage else logging.INFO, "The queue %s.", pause)
        for queue_name in {pause.queue_name for pause in self._pauses} - {pause.queue_name for pause in pauses}:
            logger.info("The queue %r is no longer paused.", queue_name)
