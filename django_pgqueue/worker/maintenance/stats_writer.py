"""The part of upkeep that appends what the worker has counted, once a minute, for `stats` to add up."""

import random
from collections.abc import Iterable
from queue import Empty, SimpleQueue

import psycopg

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.db import statistics as statements
from django_pgqueue.db.base import is_privilege_missing, is_schema_missing
from django_pgqueue.db.leases import Running

from .session import MaintenanceSession

APPEND_SECONDS = 60.0


class StatsWriter:
    """For upkeep's thread. Other threads may call `add`."""

    def __init__(self, session: MaintenanceSession) -> None:
        self._session = session
        self._counted: SimpleQueue[TaskCounters] = SimpleQueue()
        self._figures = TaskCounters()  # what is not written yet
        self._is_first = True

    def add(self, figures: TaskCounters) -> None:
        """Add what a child has counted."""
        if figures:
            self._counted.put(figures)

    def add_lost(self, jobs: Iterable[Running]) -> None:
        """Count the attempts of *jobs* that failed with their process, which cannot count them."""
        for job in jobs:
            counts = self._figures.of(job.queue_name, job.task_path)
            if job.has_attempts_left:
                counts.retried += 1
            else:
                counts.failed += 1

    def append_due(self) -> float:
        """Append what was counted since the last time. Return the seconds until the next."""
        if self._is_first:
            self._is_first = False  # nothing has happened yet
        else:
            self.append()
        return APPEND_SECONDS * random.uniform(0.9, 1.1)

    def append(self) -> None:
        """Append a row, if anything was counted. What cannot be written is kept for the next."""
        while True:
            try:
                self._figures.add(self._counted.get_nowait())
            except Empty:
                break
        if not self._figures:
            return
        try:
            with self._session.single() as connection:
                statements.append(connection, self._figures)
        except psycopg.Error as error:
            if not is_schema_missing(error) and not is_privilege_missing(error):  # which the scheduler has said
                raise
            return
        self._figures = TaskCounters()
        with self._session.transaction() as connection:
            statements.roll_up(connection)
