"""
The maintenance routines that delete old jobs, old effects and idle quotas.

Each pruner walks the primary key one slice at a time, pauses at the end of the table, and starts over.

A project's table may have a foreign key to jobs. The database doesn't know about Django's ``on_delete``, so it refuses
to delete a referenced job, and the whole slice fails. After that has happened once, each slice is first searched for
referenced jobs, which are kept. If a trigger refuses a job, the slice is bisected to find that job, which is then
quarantined.
"""

import logging
import random
from collections.abc import Callable

import psycopg

from django_pgqueue.core import clock
from django_pgqueue.db import pruning
from django_pgqueue.db.base import Connection, is_row_error
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.quarantine import Quarantine

from .routines import Batch, Unfinished
from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

PRUNE_ROWS = 1_000
SLICE_PAUSE_SECONDS = 0.2  # after a slice whose rows were all deleted
PRUNE_PAUSE_SECONDS = 60.0  # after the last slice of the table
SKIP_FACTOR = 2  # the pause after a slice with nothing to delete, as a multiple of its duration
IDLE_FACTOR = 50  # the same for the pause after the last slice, if that is longer than PRUNE_PAUSE_SECONDS
MAX_IDLE_SECONDS = 1_800.0


class _Scan:
    """
    A pruner's position in the primary key: the next slice starts *after* this id.

    It moves quickly past rows that must be kept, such as future jobs, and pauses longer at the end if there were many.
    """

    def __init__(self) -> None:
        self.after = 0
        self._skipping_seconds = 0.0

    def advance(self, pruned: pruning.Pruned, rows: int, took: float) -> float:
        """Move past a slice of up to *rows* that *took* this many seconds. Return the seconds until the next one."""
        if pruned.finished or pruned.last_id is None:
            pause = min(max(PRUNE_PAUSE_SECONDS, IDLE_FACTOR * self._skipping_seconds), MAX_IDLE_SECONDS)
            self.after, self._skipping_seconds = 0, 0.0
            return pause * random.uniform(0.5, 1.5)
        self.after = pruned.last_id
        if not pruned.deleted:
            self._skipping_seconds += took
        return Unfinished(min(SKIP_FACTOR * took + pruned.deleted / rows * SLICE_PAUSE_SECONDS, SLICE_PAUSE_SECONDS))


class Pruner:
    """Delete done jobs after RETENTION_SECONDS. `quarantine` holds the jobs that the database refuses to delete."""

    def __init__(self, config: WorkerConfig, session: MaintenanceSession) -> None:
        self.batch = Batch(PRUNE_ROWS)
        self.quarantine = Quarantine("deleted")
        self._config = config
        self._session = session
        self._scan = _Scan()
        # The size of the next slice. It shrinks while `_bisect` searches for a refused job.
        self._suspect_rows = PRUNE_ROWS
        self._has_references = False

    def prune(self) -> float:
        """Delete the old jobs in the next slice. Return the seconds until the following slice."""
        if self._config.retention is None:
            return PRUNE_PAUSE_SECONDS
        began, rows = clock.now(), min(self.batch.rows, self._suspect_rows)
        try:
            pruned = self._prune_slice(self._config.retention, rows)
        except psycopg.Error as error:
            if not is_row_error(error):
                raise
            if self._has_references or not isinstance(error, psycopg.errors.ForeignKeyViolation):
                return self._bisect(rows, error)
            self._has_references = True
            logger.warning(
                "Old jobs that table %r references with a foreign key cannot be deleted. Store the job's id in a "
                "BigIntegerField instead, or give the foreign key null=True and on_delete=DB_SET_NULL.",
                error.diag.table_name,
            )
            return Unfinished(SLICE_PAUSE_SECONDS)
        if pruned.deleted:
            logger.debug("Deleted %d done jobs.", pruned.deleted)
        if pruned.finished or pruned.last_id is None:
            self._suspect_rows = PRUNE_ROWS
        return self._scan.advance(pruned, rows, clock.now() - began)

    def _prune_slice(self, older_than: float, rows: int) -> pruning.Pruned:
        kept = [*self.quarantine.excluded_ids]
        if self._has_references:
            with self._session.single() as connection:
                kept += pruning.referred_to(connection, self._scan.after, rows)
        related = pruning.MAX_RELATED_ROWS * self.batch.rows // self.batch.largest
        with self._session.single() as connection:
            return pruning.prune(
                connection, self._scan.after, older_than, rows, self._config.foreign_backends, kept, related
            )

    def _bisect(self, rows: int, error: psycopg.Error) -> float:
        """Halve the slice to find the job that the database refuses to delete. Return the seconds to pause."""
        if rows > 1:
            self._suspect_rows = rows // 2
            return Unfinished(SLICE_PAUSE_SECONDS)
        with self._session.single() as connection:
            culprit = pruning.next_job(connection, self._scan.after)
        if culprit is not None:
            self.quarantine.add([(culprit, error)])
        self._suspect_rows = PRUNE_ROWS
        return Unfinished(SLICE_PAUSE_SECONDS)


class TablePruner:
    """Delete the old rows of a table that has its own retention period. *name* says what they are, for the log."""

    def __init__(
        self, name: str, prune_slice: Callable[[Connection, int, int], pruning.Pruned], session: MaintenanceSession
    ) -> None:
        self.batch = Batch(PRUNE_ROWS)
        self._name = name
        self._prune_slice = prune_slice
        self._session = session
        self._scan = _Scan()

    def prune(self) -> float:
        """Delete the old rows in the next slice. Return the seconds until the following slice."""
        began = clock.now()
        with self._session.single() as connection:
            pruned = self._prune_slice(connection, self._scan.after, self.batch.rows)
        if pruned.deleted:
            logger.debug("Deleted %d %s.", pruned.deleted, self._name)
        return self._scan.advance(pruned, self.batch.rows, clock.now() - began)
