"""
Find out whether all jobs of a child wait for a lock that an interrupted task has left behind.

An interruption can arrive while the task has a lock of the process, such as that of a shared queue or a log handler.
Then nobody releases it, and whatever needs it waits for ever. So a child is *suspect* once a task was interrupted in
it. Another child takes over, and the suspect one ends when its other jobs have.

A job that waits for such a lock looks like one that takes long. But Linux says what each thread waits for, and a job
that works, or waits for the network, a file, another process or the clock, does not wait for a lock.
"""

import logging
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from .interruption import AsyncCall
from .job import InFlightJob

logger = logging.getLogger("django_pgqueue")

ANSWER_SECONDS = 1.0
LONGEST_LOOK_SECONDS = 2.0

_THREADS = Path("/proc/self/task")


class DeadlockDetector:
    """Gives the jobs of a suspect child up when they have only waited for locks for *grace* seconds."""

    def __init__(self, grace: float) -> None:
        self.is_deadlocked = False  # a deadlock, so that no job of the child will end
        self._grace = grace
        self._has_begun = False
        self._may_claim_at = 0.0
        self._waited_seconds = 0.0
        self._looked_at = 0.0
        self._waits: dict[str, str] | None = None

    def begin(self, is_suspect: bool) -> bool:
        """Begin to watch if the child *is_suspect*. Return whether this was the beginning."""
        if not is_suspect or self._has_begun:
            return False
        self._has_begun = True
        self._may_claim_at = time.monotonic() + ANSWER_SECONDS
        return True

    def may_claim(self, now: float) -> bool:
        """
        Whether the child may claim jobs at the moment *now*, as far as this is concerned.

        It may not for ANSWER_SECONDS after it has become suspect. By then the supervisor has told it to retire, unless
        there is no room for another child.
        """
        return now >= self._may_claim_at

    def look(self, unfinished: Sequence[InFlightJob]) -> bool:
        """
        Look what the *unfinished* jobs wait for. Return whether a deadlock was found just now: none of them will end.

        Call this about once a second.
        """
        if not self._has_begun or not unfinished or self.is_deadlocked:
            return False
        now = time.monotonic()
        waits = _waits_for_locks(with_event_loop=any(isinstance(job.code, AsyncCall) for job in unfinished))
        if waits is not None and waits == self._waits:
            # The process may have been stopped since the last look, so a look counts for no more than this.
            self._waited_seconds += min(now - self._looked_at, LONGEST_LOOK_SECONDS)
        else:
            self._waited_seconds = 0.0
        self._looked_at, self._waits = now, waits
        self.is_deadlocked = self._waited_seconds > self._grace
        if self.is_deadlocked:
            logger.error(
                "All that runs here has waited for locks for %.0f s. A task was interrupted here before, and may have "
                "kept one. This process ends, and these jobs go back: %s.",
                self._waited_seconds,
                ", ".join(f"{job.row.id} ({job.row.task_path})" for job in unfinished),
            )
        return self.is_deadlocked


def _waits_for_locks(*, with_event_loop: bool) -> dict[str, str] | None:
    """
    Return how often each slot's thread has begun to wait, if all of them wait for locks now.

    Return ``None`` if one does not, if another thread or process may be working for a job, or if the system does not
    tell. Two equal answers mean that no slot has moved in between.
    """
    waits: dict[str, str] = {}
    try:
        for thread in threading.enumerate():
            is_slot = thread.name.startswith("pgqueue-slot-") or (with_event_loop and thread.name == "pgqueue-async")
            if thread is threading.main_thread() or (thread.name.startswith("pgqueue-") and not is_slot):
                continue
            directory = _THREADS / str(thread.native_id)
            # Threads of libraries often sleep between two looks at something. A thread that sleeps works for no job.
            # Kernels differ in the function that they name: futex_wait_queue, futex_do_wait, __futex_wait.
            function = (directory / "wchan").read_text()
            if "futex" not in function and (is_slot or "nanosleep" not in function):
                return None
            if any(path.read_text() for path in directory.glob("children")):  # not every kernel has this file
                return None
            if is_slot:
                status = (directory / "status").read_text().splitlines()
                waits[directory.name] = next(line for line in status if line.startswith("voluntary_ctxt_switches"))
    except (OSError, StopIteration):  # a thread has ended, or this is not Linux
        return None
    return waits
