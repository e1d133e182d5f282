"""
The child's thread that reads the orders of its supervisor, lines in a pipe.

The pipe ends when the supervisor dies. Then nobody renews the leases of this child any more, so it has to be gone
before they end.

What a child tells its supervisor: single bytes in a pipe, and moments in the claim table.

The pipe in which the supervisor wakes a child: single bytes, see `messages`.

The control loop waits for them itself. A thread between the two would cost each job a tenth of a millisecond.
"""

import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TextIO

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.exceptions import ClaimLost, Interruption, TaskCancelled
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from django_pgqueue.worker.ipc.protocol import (
    IDLE,
    MORE_JOBS,
    ClaimsLost,
    RefreshPauses,
    Retire,
    SendTaskFinished,
    ShowStack,
    Stop,
    decode_command,
)
from django_pgqueue.worker.threads import RestartingThread

logger = logging.getLogger("django_pgqueue")


class CommandReader(RestartingThread):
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
        on_claims_lost: Callable[[list[Claim], type[Interruption]], None],
        retire: Callable[[], None],
        refresh_pauses: Callable[[], None],
        send_task_finished: Callable[[list[int]], None],
        show_stack: Callable[[int], None],
    ) -> None:
        super().__init__("pgqueue-supervisor-pipe")
        self._config = config
        self._lines = lines
        self._stop_child = stop
        self._on_claims_lost = on_claims_lost
        self._retire = retire
        self._refresh_pauses = refresh_pauses
        self._send_task_finished = send_task_finished
        self._show_stack = show_stack

    def work(self) -> None:
        for line in self._lines:
            match decode_command(line):
                case Stop(grace):
                    self._stop_child(grace)
                    logger.debug("Told to stop within %g s.", grace)
                case Retire():
                    self._retire()
                case RefreshPauses():
                    self._refresh_pauses()
                case SendTaskFinished(job_ids):
                    self._send_task_finished(job_ids)
                case ShowStack(job_id):
                    self._show_stack(job_id)
                case ClaimsLost(claims, are_cancelled):
                    self._on_claims_lost(claims, TaskCancelled if are_cancelled else ClaimLost)
        logger.warning("The supervisor is gone; stopping.")
        self._stop_child(min(self._config.grace, self._config.lease / 3))


# A busy child would say after each claim that there are more jobs, and each time the supervisor would have to wake up.
MORE_JOBS_INTERVAL_SECONDS = 0.02


class StatusReporter:
    """For the control loop. *descriptor* is that of the pipe; ``None`` for a child without a supervisor."""

    def __init__(self, descriptor: int | None, claim_table: ClaimTable) -> None:
        self._descriptor = descriptor
        self._claim_table = claim_table
        self._reported_idle_since = 0.0
        self._more_jobs_allowed_at = 0.0  # monotonic
        self.next_at = float("inf")  # when `send_due` has something to say, monotonic

    def claimed(self, *, is_full: bool) -> None:
        """Say, not too often, that there may be more jobs. *has_all* is whether a claim got all that it wanted."""
        self.next_at = max(time.monotonic(), self._more_jobs_allowed_at) if is_full else float("inf")
        self.send_due()

    def send_due(self) -> None:
        """Say what had to wait, if it is time."""
        now = time.monotonic()
        if now >= self.next_at:
            self.next_at = float("inf")
            self._more_jobs_allowed_at = now + MORE_JOBS_INTERVAL_SECONDS
            self.send(MORE_JOBS)

    def set_idle_since(self, idle_since: float) -> None:
        """Tell since when the child has a free slot and no job for it, zero if it has none."""
        before, self._reported_idle_since = self._reported_idle_since, idle_since
        if idle_since != before:
            self._claim_table.set_vitals(idle_since=idle_since)
            if idle_since and not before:
                self.send(IDLE)

    def send(self, message: bytes) -> None:
        if self._descriptor is not None:
            with suppress(OSError):  # a pipe that is full wakes the supervisor, too
                os.write(self._descriptor, message)


class WakePipe:
    """*descriptor* is the end to read from, which does not block; ``None`` for a child without a supervisor."""

    def __init__(self, descriptor: int | None) -> None:
        self._descriptor = descriptor

    @property
    def descriptors(self) -> list[int]:
        """What to wait for."""
        return [] if self._descriptor is None else [self._descriptor]

    def read(self) -> bytes:
        """Return the bytes that have arrived since the last time."""
        if self._descriptor is None:
            return b""
        try:
            messages = os.read(self._descriptor, 4096)
        except BlockingIOError:
            return b""
        if not messages:
            # The supervisor is dead. `CommandReader` sees that, too, and this pipe could be read without an end.
            self._descriptor = None
        return messages
