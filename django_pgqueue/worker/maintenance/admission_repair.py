"""The maintenance routine that releases blocked jobs which have no admission check. See `db.limits.repair`."""

import logging
from collections.abc import Sequence

from django_pgqueue.core import clock
from django_pgqueue.db.limits import repair

from .routines import Batch, Unfinished
from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

BATCH = 500  # groups, or blocked jobs without a group, per step
PAUSE_SECONDS = 20.0  # between the starts of two passes
MAX_LOGGED_NAMES = 5


class AdmissionRepair:
    """Scan all concurrency groups in batches, on behalf of the worker *name*."""

    def __init__(self, name: str, session: MaintenanceSession) -> None:
        self.batch = Batch(BATCH)
        self._name = name
        self._session = session
        self._before: str | None = None  # the pass continues before this group
        self._began = 0.0  # monotonic

    def repair(self) -> float:
        """Run the next step of a pass. Return the seconds until the following step."""
        began = clock.now()
        if self._before is None:
            self._began = began
            with self._session.single() as connection:
                if not repair.is_needed(connection, self._name):
                    return PAUSE_SECONDS
            if self._repair_rows() == self.batch.rows:
                return Unfinished(clock.now() - began)
        with self._session.transaction() as connection:
            repaired, last = repair.repair_groups(connection, self._before, self.batch.rows)
        self._before = last
        _log("Released blocked jobs for which no admission check was pending, in %s.", repaired)
        now = clock.now()
        return Unfinished(now - began) if last else max(now - began, self._began + PAUSE_SECONDS - now)

    def _repair_rows(self) -> int:
        """Repair what the scan of groups can't find. Return how many jobs without a group were unblocked."""
        with self._session.transaction() as connection:
            restarted = repair.restart_groups(connection)
            deferred = repair.repair_deferred(connection)
            repair.repair_dependencies(connection)
            unblocked = repair.unblock_ungrouped(connection, self.batch.rows)
        _log("Released blocked jobs that waited for a job which is no longer failed or held, in %s.", restarted)
        _log("Released deferred calls whose job key is free: %s.", deferred)
        _log("Released blocked jobs that have no key: %s.", unblocked)
        return len(unblocked)


def _log(message: str, names: Sequence[object]) -> None:
    if names:
        more = f" and {len(names) - MAX_LOGGED_NAMES} more" if len(names) > MAX_LOGGED_NAMES else ""
        logger.warning(message, ", ".join(map(repr, names[:MAX_LOGGED_NAMES])) + more)
