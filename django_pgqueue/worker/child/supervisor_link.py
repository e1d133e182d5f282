"""
The child's thread that reads the orders of its supervisor, lines in a pipe.

The pipe ends when the supervisor dies. Then nobody renews the leases of this child any more, so it has to be gone
before they end.
"""

import logging
from collections.abc import Callable
from typing import TextIO

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.exceptions import ClaimLost, Interruption, TaskCancelled
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.protocol import Announce, LookUpPauses, Lose, Retire, ShowStack, Stop, read_order
from django_pgqueue.worker.threads import SteadyThread

logger = logging.getLogger("django_pgqueue")


class Orders(SteadyThread):
    """
    Reads *lines*, and calls a function for each order.

    *stop* is called with a grace period in seconds, *lose* with claims and the reason why they are lost,
    *announce* with the ids of dead letters.
    """

    def __init__(
        self,
        config: WorkerConfig,
        lines: TextIO,
        stop: Callable[[float], None],
        lose: Callable[[list[Claim], type[Interruption]], None],
        retire: Callable[[], None],
        look_up_pauses: Callable[[], None],
        announce: Callable[[list[int]], None],
        show_stack: Callable[[int], None],
    ) -> None:
        super().__init__("pgqueue-supervisor-pipe")
        self._config = config
        self._lines = lines
        self._stop_child = stop
        self._lose = lose
        self._retire = retire
        self._look_up_pauses = look_up_pauses
        self._announce = announce
        self._show_stack = show_stack

    def work(self) -> None:
        for line in self._lines:
            match read_order(line):
                case Stop(grace):
                    self._stop_child(grace)
                    logger.debug("Told to stop within %g s.", grace)
                case Retire():
                    self._retire()
                case LookUpPauses():
                    self._look_up_pauses()
                case Announce(job_ids):
                    self._announce(job_ids)
                case ShowStack(job_id):
                    self._show_stack(job_id)
                case Lose(claims, are_cancelled):
                    self._lose(claims, TaskCancelled if are_cancelled else ClaimLost)
        logger.warning("The supervisor is gone; stopping.")
        self._stop_child(min(self._config.grace, self._config.lease / 3))
