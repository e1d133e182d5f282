"""
A worker's drain: an operator has asked it to claim no jobs until it is resumed.

The request is stored in the worker's row, which `PauseWatcher` polls. The supervisor's main thread copies it to each
child's claim table, including that of a child that is about to start. The child stops claiming, releases its prefetched
jobs and confirms through the table. The worker's next report then says that it is no longer claiming.
"""

import logging
import time
from collections.abc import Callable, Iterable
from datetime import datetime

from django_pgqueue.worker.ipc.process import ChildProcess

logger = logging.getLogger("django_pgqueue")


class Drain:
    """
    The state of the drain, written by the maintenance thread. *on_change* is called when it begins or ends.

    *drained_at* is the value in the row. *requested_at* is the monotonic time at which it was first seen, or zero.
    """

    def __init__(self, on_change: Callable[[], object] = lambda: None) -> None:
        self.drained_at: datetime | None = None
        self.requested_at = 0.0
        self._on_change = on_change

    def update(self, drained_at: datetime | None) -> None:
        was_drained, self.drained_at = self.drained_at is not None, drained_at
        if was_drained == (drained_at is not None):
            return
        self.requested_at = 0.0 if was_drained else time.monotonic()
        self._on_change()
        if was_drained:
            logger.info("This worker was resumed and claims jobs again.")
        else:
            logger.info("This worker was drained: it finishes its running jobs and claims no more until it is resumed.")

    def is_confirmed(self, children: Iterable[ChildProcess]) -> bool:
        """Return whether all *children* have stopped claiming. A child of an earlier release never does."""
        return self.requested_at > 0 and all(
            child.vitals().drain_confirmed_for == self.requested_at for child in children
        )
