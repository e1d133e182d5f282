"""
The one stand-in for each part of a worker that tests replace.

Each is a subclass of the real one, and mypy checks this module, so a stand-in can't drift from its interface.
"""

import math
import time
from collections.abc import Callable, Iterable
from typing import Any

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution.running import FinishedAttempt
from django_pgqueue.worker.ipc.claim_table import ClaimState, Vitals
from django_pgqueue.worker.ipc.process import ChildProcess, ChildStatus
from django_pgqueue.worker.ipc.protocol import SCAN, ClaimsLost, Command
from django_pgqueue.worker.ipc.stack_file import HungTask
from django_pgqueue.worker.slots.interruption import SyncTaskCall
from django_pgqueue.worker.slots.job import InFlightJob
from django_pgqueue.worker.slots.slots import Slots
from django_pgqueue.worker.supervisor.children import Children


class ManualClock:
    """Replaces `core.clock` through the fixture ``clock``. It stands still, so nothing takes any time by itself."""

    def __init__(self) -> None:
        # With few binary digits, adding whole seconds stays exact even if the time passes a power of two.
        self.now = math.ceil(time.monotonic() * 1_024) / 1_024

    def __call__(self) -> float:
        return self.now


class FakeChildren(Children):
    """Calls *on_wake* and *on_wake_idle* instead of waking one of the *live* children."""

    def __init__(
        self, *live: ChildProcess, on_wake: Callable[[], object] = list, on_wake_idle: Callable[[], object] = list
    ) -> None:
        super().__init__(lambda: list(live), concurrency=1)
        self._on_wake = on_wake
        self._on_wake_idle = on_wake_idle

    def wake_one(self, exclude: ChildProcess | None = None, *, claim_at_once: bool = True) -> None:
        self._on_wake()

    def wake_one_idle(self) -> None:
        self._on_wake_idle()


class FakeChild(ChildProcess):
    """A child without a process. It *holds* claims, records *commands*, and exits when the test sets its *code*."""

    def __init__(self, *arguments: Any, claims: Iterable[Claim] = (), owner: str | None = None) -> None:
        self.owner = owner or f"child {id(self)}"
        self.application_name = "child"
        self.status_pipe = -1
        self.stop_requested = self.is_retiring = self.is_suspect = self.was_killed = False
        self.code: int | None = None
        self.holds = [ClaimState(claim, started=True) for claim in claims]
        self.commands: list[Command] = []
        self.scans = 0
        self._vitals = Vitals()

    @property
    def lost(self) -> list[Claim]:
        return [claim for command in self.commands if isinstance(command, ClaimsLost) for claim in command.claims]

    @property
    def pid(self) -> int:
        return id(self)

    def read_status(self) -> ChildStatus:
        return ChildStatus(has_started=True)

    def read_stats(self) -> TaskCounters:
        return TaskCounters()

    def exit_code(self) -> int | None:
        return self.code

    def wait(self, seconds: float) -> int | None:
        return self.code

    def kill(self) -> None:
        self.was_killed = True

    def held(self) -> list[ClaimState]:
        return self.holds

    def overdue(self) -> dict[Claim, float]:
        return {}

    def hung_tasks(self) -> list[HungTask]:
        return []

    def held_count(self) -> int:
        return len(self.holds)

    def is_stopped(self) -> bool:
        return False

    def vitals(self) -> Vitals:
        return self._vitals

    def set_vitals(self, **timestamps: float) -> None:
        self._vitals = self._vitals._replace(**timestamps)

    def close(self) -> None:
        pass

    def _send_wakeup(self, message: bytes) -> None:
        self.scans += message == SCAN

    def _send(self, command: Command) -> bool:
        self.commands.append(command)
        return True


class SteppedSlots(Slots):
    """Slots whose jobs a test starts and finishes by hand, unless it starts their threads."""

    def take(self) -> InFlightJob:
        job = self._waiting.get_nowait()
        assert job is not None, "no job waits for a slot"
        return job

    def begin(self, on_interrupt: Callable[[type[Interruption]], None]) -> InFlightJob:
        job = self.take()
        job.task_call = RecordingCall(on_interrupt)
        self._running[job.claim.job_id] = job
        return job

    def end(self, job: InFlightJob, attempted: FinishedAttempt) -> None:
        self._running.pop(job.claim.job_id, None)
        job.attempted = attempted
        self.finished.append(job)


class RecordingCall(SyncTaskCall):
    def __init__(self, on_interrupt: Callable[[type[Interruption]], None]) -> None:
        super().__init__()
        self._on_interrupt = on_interrupt

    def interrupt(self, reason: type[Interruption]) -> bool:
        self._on_interrupt(reason)
        return True
