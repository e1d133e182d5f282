"""The maintenance routine that releases blocked jobs which no worker would check. See `db.limits.repair`."""

import logging
import time
from collections.abc import Sequence

from django_pgqueue.db.limits import repair as lane_repair

from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

BATCH = 500  # lanes, or jobs without one
PAUSE_SECONDS = 20.0  # from the beginning of one pass to that of the next
NAMED = 5


class LaneRepair:
    """For the upkeep thread of the worker *name*."""

    def __init__(self, name: str, session: MaintenanceSession) -> None:
        self._name = name
        self._session = session
        self._before: str | None = None  # the lane before which the pass continues
        self._began = 0.0  # monotonic

    def repair(self) -> float:
        """Do the next step of a pass over all lanes. Return the seconds until the next step."""
        began = time.monotonic()
        if self._before is None:
            self._began = began
            with self._session.single() as connection:
                if not lane_repair.is_needed(connection, self._name):
                    return PAUSE_SECONDS
            if self._repair_rows() == BATCH:
                return time.monotonic() - began
        with self._session.transaction() as connection:
            repaired, last = lane_repair.repair_lanes(connection, self._before, BATCH)
        self._before = last
        _log("Released blocked jobs for which no admission check was pending, in %s.", repaired)
        now = time.monotonic()
        return max(now - began, 0.0 if last else self._began + PAUSE_SECONDS - now)

    def _repair_rows(self) -> int:
        """Repair what a scan of the lanes does not find. Return how many jobs without a lane were blocked."""
        with self._session.transaction() as connection:
            restarted = lane_repair.restart_lanes(connection)
            deferred = lane_repair.repair_deferred(connection)
            unblocked = lane_repair.unblock_without_lane(connection, BATCH)
        _log("Released blocked jobs that waited for a job which is no longer failed or held, in %s.", restarted)
        _log("Released deferred calls whose job key is free: %s.", deferred)
        _log("Released blocked jobs that have no key: %s.", unblocked)
        return len(unblocked)


def _log(message: str, names: Sequence[object]) -> None:
    if names:
        more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
        logger.warning(message, ", ".join(map(repr, names[:NAMED])) + more)
