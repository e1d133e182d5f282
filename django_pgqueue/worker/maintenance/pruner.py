"""
The parts of upkeep that delete old done jobs, and old effects.

Each walks along the primary key, a slice at a time, and after a pause begins again.

A table of the project may refer to jobs by a foreign key. The database knows nothing of Django's ``on_delete``. It
refuses to delete such a job, and with it the whole slice. From then on each slice is first searched for such jobs, and
they stay. A trigger may refuse a job, too. Then the slice is halved until that job is alone, and it is left out.
"""

import logging
import random
import time

import psycopg

from django_pgqueue.db import effects, maintenance
from django_pgqueue.db.base import is_privilege_missing, is_row_error, is_schema_missing
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.quarantine import Quarantine

from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

PRUNE_ROWS = 1_000
SLICE_PAUSE_SECONDS = 0.2  # after a slice whose rows were all deleted
PRUNE_PAUSE_SECONDS = 60.0  # after the last slice of the table
SKIP_FACTOR = 2  # the pause after a slice with nothing to delete, as a multiple of its duration
REST_FACTOR = 50  # the same for the pause after the last slice, if that is longer than PRUNE_PAUSE_SECONDS
LONGEST_REST_SECONDS = 1_800.0


class _Scan:
    """
    The position of a pruner in the primary key: *after* this id.

    It skips quickly over rows that have to stay, such as future jobs, and rests longer if there were many.
    """

    def __init__(self) -> None:
        self.after = 0
        self._skipping_seconds = 0.0

    def advance(self, pruned: maintenance.Pruned | effects.Pruned, took: float) -> float:
        """Move past a slice that *took* so many seconds. Return the seconds until the next."""
        if pruned.finished or pruned.last_id is None:
            rest = min(max(PRUNE_PAUSE_SECONDS, REST_FACTOR * self._skipping_seconds), LONGEST_REST_SECONDS)
            self.after, self._skipping_seconds = 0, 0.0
            return rest * random.uniform(0.5, 1.5)
        self.after = pruned.last_id
        deleted_share = pruned.deleted / PRUNE_ROWS
        self._skipping_seconds += took * (1 - deleted_share)
        return min(SKIP_FACTOR * took + deleted_share * SLICE_PAUSE_SECONDS, SLICE_PAUSE_SECONDS)


class Pruner:
    """For upkeep's thread. *refusals* has the jobs that the database does not let it delete."""

    def __init__(self, config: WorkerConfig, session: MaintenanceSession) -> None:
        self.refusals = Quarantine("deleted")
        self._config = config
        self._session = session
        self._scan = _Scan()
        self._rows = PRUNE_ROWS
        self._has_references = False

    def prune(self) -> float:
        """Delete the old jobs of the next slice. Return the seconds until the one after it is due."""
        if self._config.retention is None:
            return PRUNE_PAUSE_SECONDS
        began = time.monotonic()
        try:
            pruned = self._prune_slice(self._config.retention)
        except psycopg.Error as error:
            if not is_row_error(error):
                raise
            if self._has_references or not isinstance(error, psycopg.errors.ForeignKeyViolation):
                return self._narrow_down(error)
            self._has_references = True
            logger.warning(
                "Old jobs to which table %r refers by a foreign key cannot be deleted, and stay. Keep a job's id in a "
                "BigIntegerField, or give the key an on_delete that the database knows, such as DB_CASCADE.",
                error.diag.table_name,
            )
            return SLICE_PAUSE_SECONDS
        if pruned.deleted:
            logger.debug("Deleted %d done jobs.", pruned.deleted)
        if pruned.finished or pruned.last_id is None:
            self._rows = PRUNE_ROWS
        return self._scan.advance(pruned, time.monotonic() - began)

    def _prune_slice(self, older_than: float) -> maintenance.Pruned:
        kept = [*self.refusals.excluded_ids]
        if self._has_references:
            with self._session.single() as connection:
                kept += maintenance.referred_to(connection, self._scan.after, self._rows)
        with self._session.single() as connection:
            return maintenance.prune(
                connection, self._scan.after, older_than, self._rows, self._config.foreign_backends, kept
            )

    def _narrow_down(self, error: psycopg.Error) -> float:
        """Halve the slice, since the database refuses to delete one of its jobs. Return as `prune`."""
        if self._rows > 1:
            self._rows //= 2
            return SLICE_PAUSE_SECONDS
        with self._session.single() as connection:
            culprit = maintenance.next_job(connection, self._scan.after)
        if culprit is not None:
            self.refusals.add([(culprit, error)])
        self._rows = PRUNE_ROWS
        return SLICE_PAUSE_SECONDS


class EffectPruner:
    """For upkeep's thread. Effects have a time of their own, whatever RETENTION_SECONDS says."""

    def __init__(self, session: MaintenanceSession) -> None:
        self._session = session
        self._scan = _Scan()

    def prune(self) -> float:
        """Delete the old effects of the next slice. Return the seconds until the one after it is due."""
        began = time.monotonic()
        try:
            with self._session.single() as connection:
                pruned = effects.prune(connection, self._scan.after, PRUNE_ROWS)
        except psycopg.Error as error:
            if is_schema_missing(error) or is_privilege_missing(error):  # which the scheduler has said
                return PRUNE_PAUSE_SECONDS
            raise
        if pruned.deleted:
            logger.debug("Deleted %d effects.", pruned.deleted)
        return self._scan.advance(pruned, time.monotonic() - began)
