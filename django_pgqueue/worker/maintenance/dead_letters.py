"""
The part of upkeep that has a child announce the dead letters of dead processes.

Receivers of ``task_finished`` are the project's code. They may be slow, and leases must be renewed meanwhile.
"""

from collections import deque
from collections.abc import Callable, Iterable

from django_pgqueue.db.leases import Running
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.ipc.protocol import CLAIMS_IN_A_LINE

TELL_SECONDS = 2.0
MOST_WAITING = 1_000  # while no child lives


class DeadLetters:
    """For upkeep's thread. *children* returns those that live now."""

    def __init__(self, children: Callable[[], list[ChildProcess]]) -> None:
        self._children = children
        self._waiting: deque[int] = deque(maxlen=MOST_WAITING)  # ids of jobs

    def add(self, jobs: Iterable[Running]) -> None:
        """Have those of *jobs* announced that have no attempts left."""
        self._waiting.extend(job.id for job in jobs if not job.has_attempts_left)

    def tell(self) -> float:
        """Tell a child, if one takes orders. Return the seconds until the next time."""
        for child in self._children():
            while self._waiting and child.takes_jobs:
                job_ids = [*self._waiting][:CLAIMS_IN_A_LINE]
                if not child.announce(job_ids):
                    break
                for _ in job_ids:
                    self._waiting.popleft()
        return TELL_SECONDS
