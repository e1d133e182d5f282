"""
Drive parts of a child step by step, keeping access to their private attributes in one place.

The drivers' clock advances only in the methods that wait, by a fixed step, so load doesn't change what the child does.
"""

import io
import os
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import psycopg

from django_pgqueue.core.outcomes import Claim, Outcome, Succeeded
from django_pgqueue.db.client.connection import Session
from django_pgqueue.exceptions import Interruption
from django_pgqueue.execution.attempt import run
from django_pgqueue.execution.running import FinishedAttempt
from django_pgqueue.worker.child.lifecycle import Child
from django_pgqueue.worker.child.limit_updater import LimitUpdater
from django_pgqueue.worker.child.supervisor_link import SupervisorLink
from django_pgqueue.worker.claiming.claimer import Claimer
from django_pgqueue.worker.claiming.owner_names import OwnerNames
from django_pgqueue.worker.config import MAX_BUFFERED, max_claims
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from django_pgqueue.worker.ipc.protocol import WAKE, ClaimsLost
from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.helpers import POLL_SECONDS, run_sql, wait_until, worker_config
from tests.support.workers.stand_ins import ManualClock, SteppedSlots


def _step_until(clock: ManualClock, step: Callable[[], Any], what: str) -> Any:
    def step_or_advance() -> Any:
        if not (result := step()):
            clock.now += POLL_SECONDS
        return result

    return wait_until(step_or_advance, what, POLL_SECONDS)


class LoopDriver:
    """
    A child's control loop, run one iteration at a time in this process.

    Its slots run nothing unless a test starts them. Use `finish_all` to make jobs finish instead.
    """

    def __init__(self, clock: ManualClock, **changes: Any) -> None:
        self.clock = clock
        self.claim_table = ClaimTable.create(max_claims(4))
        reader, self._wake_pipe = os.pipe()
        os.set_blocking(reader, False)
        self.child = Child(
            worker_config(**changes),
            "test",
            "test child",
            SupervisorLink(self.claim_table, io.StringIO(), wake_pipe=reader),
            slots_class=SteppedSlots,
        )
        self._reader = reader
        self.loop = self.child.loop
        self.slots = self.loop.slots
        self.claimer = self.loop.claimer
        self.prefetch = self.loop.prefetch
        self.session = self.child._session
        self.names = self.loop.transaction._names
        self.limits = self.child._limits

    def close(self) -> None:
        wait_until(lambda: not self.limits.is_busy, "the update of limits")
        self.session.close()
        self.claim_table.close()
        os.close(self._reader)
        os.close(self._wake_pipe)

    # ---- iterations

    def send(self, message: bytes) -> None:
        """Send a wake pipe message, which the loop reads before its next iteration."""
        os.write(self._wake_pipe, message)

    def wake(self) -> None:
        self.send(WAKE)

    def run_once(self) -> float:
        """Run one iteration. Return the seconds that the loop would then sleep."""
        self.loop.sleep(0.0)
        return self.child.run_once()

    def run_until(self, condition: Callable[[], Any], what: str = "the condition") -> Any:
        """Run iterations until *condition* holds. Scans are throttled, so one iteration may not be enough."""

        def step() -> Any:
            self.run_once()
            return condition()

        return _step_until(self.clock, step, what)

    @property
    def is_finished(self) -> bool:
        """Whether the loop would exit now."""
        return self.child.is_finished()

    # ---- jobs

    @property
    def claims_in_flight(self) -> set[Claim]:
        """The claims that are not yet finalized."""
        return set(self.loop.jobs.claims)

    @property
    def ids_in_flight(self) -> set[int]:
        return {claim.job_id for claim in self.claims_in_flight}

    @property
    def published(self) -> set[Claim]:
        """The claims that the supervisor knows of."""
        return {state.claim for state in self.claim_table.read()}

    def finish(self, count: int, outcome: Callable[[Claim], Outcome] = Succeeded, seconds: float = 0.0) -> None:
        """Finish the next *count* jobs, as slots would after running each for *seconds*."""
        for _ in range(count):
            self._end(self.slots.take(), outcome, seconds)

    def run_next(self) -> None:
        """Run the task of the next job in this thread."""
        job = self.slots.take()
        self.slots.end(job, run(job.row, None))

    def finish_all(self) -> None:
        """Finish every job that no slot has started."""
        while self.slots.has_waiting:
            self.finish(1)

    def _end(self, job: InFlightJob, outcome: Callable[[Claim], Outcome] = Succeeded, seconds: float = 0.0) -> None:
        self.slots.end(job, FinishedAttempt(job.row, outcome(job.claim), None, None, seconds))

    def begin_task(self, interrupt: Callable[[type[Interruption]], None]) -> Claim:
        """Mark the next job as started. *interrupt* is called when its task should be interrupted."""
        return self.slots.begin(interrupt).claim

    def end_task(self, claim: Claim, seconds: float = 0.0) -> None:
        """Make a job from `begin_task` succeed after *seconds*."""
        self._end(next(job for job in self.slots.running() if job.claim == claim), seconds=seconds)

    def interrupt_overdue(self) -> None:
        """Interrupt overdue tasks, as the interrupter thread would."""
        self.child._interrupter._interrupt_due()

    def expect_short_jobs(self) -> None:
        """Make the loop assume that jobs take no time, so that it prefetches the maximum for a moment."""
        self.prefetch.finished(MAX_BUFFERED, 0.0)

    def lose(self, claim: Claim) -> None:
        """Report *claim* as lost, as the supervisor would."""
        self.child.obey(ClaimsLost([claim]))

    # ---- the database

    def skip_pause(self) -> None:
        """Skip the delay before the loop retries the database after a failure."""
        self.loop._retry_at = 0.0

    def end_connection(self) -> None:
        """Terminate the loop's connection on the server."""
        run_sql("SELECT pg_terminate_backend(%s, 10000)", [self.session.connection.info.backend_pid])

    def refuse_connections(self, monkeypatch: Any) -> None:
        """Make new connections fail. The current one is not affected."""
        monkeypatch.setattr(self.session, "_connect", _refuse)


def _refuse() -> None:
    raise psycopg.OperationalError("connection refused")


class ClaimerDriver:
    """Drive a `Claimer` without a control loop. Each claim has its own transaction."""

    def __init__(self, session: Session, clock: ManualClock, **changes: Any) -> None:
        self.clock = clock
        self.claimer = Claimer(worker_config(**changes))
        self.cursors = self.claimer._cursors
        self.throttle = self.claimer._throttle
        self._session = session
        self._names = OwnerNames("worker", 60.0)

    def claim(self, wanted: int = 10) -> list[int]:
        """Claim now, even if no claim is due, and return the ids of the jobs."""
        with self._session.transaction() as connection:
            return [job.id for job in self.claimer.claim(connection, self._names, wanted)]

    def wait_until(self, condition: Callable[[], Any], what: str = "the condition") -> Any:
        """Let time pass until *condition* holds."""
        return _step_until(self.clock, condition, what)

    def claim_all(self, count: int, wanted: int = 10) -> list[int]:
        """Claim repeatedly until *count* jobs have been claimed."""
        ids: list[int] = []

        def claimed_all() -> bool:
            ids.extend(self.claim(wanted))
            return len(ids) >= count

        self.wait_until(claimed_all, f"{count} jobs to be claimed")
        return ids

    def claim_and_roll_back(self, wanted: int) -> None:
        """Claim in a transaction that fails."""
        with suppress(_GivenUpError), self._session.transaction() as connection:
            self.claimer.claim(connection, self._names, wanted)
            raise _GivenUpError
        self.claimer.start_over()

    def claim_until_idle(self) -> None:
        """Claim until a scan finds nothing."""
        self.wait_until(lambda: not self.claim() and self.is_idle, "the claimer to become idle")

    @property
    def is_idle(self) -> bool:
        return self.claimer.has_no_due_jobs

    @property
    def is_due(self) -> bool:
        return self.clock.now >= self.claimer.next_at

    def positions(self) -> dict[tuple[str, int], tuple[float, int]]:
        """Return where a claim would start, by queue and priority."""
        return {
            (queue_range.queue_name, queue_range.priority): (queue_range.cursor_at, queue_range.cursor_id)
            for queue_range in self.cursors.ranges()
        }

    def forbid_scans(self, monkeypatch: Any) -> None:
        """Make any scan fail the test."""
        monkeypatch.setattr(self.claimer._scanner, "scan", None)

    def scan(self) -> None:
        """Scan now, without claiming."""
        with self._session.transaction() as connection:
            self.claimer._scanner.scan(connection)

    @property
    def has_lookahead(self) -> bool:
        return self.claimer._scanner.has_lookahead

    # ---- The lookback window

    @property
    def lookback_seconds(self) -> float:
        return self.claimer._scanner._lookback.seconds

    @lookback_seconds.setter
    def lookback_seconds(self, seconds: float) -> None:
        self.claimer._scanner._lookback.seconds = seconds

    def limit_lookback(self) -> None:
        """Claim until the window has shrunk to one second. Every scan must count as expensive."""
        self.wait_until(lambda: not self.claim() and self.lookback_seconds == 1.0, "two expensive scans")

    def make_slice_due(self) -> None:
        """Make the next scan of older entries due."""
        self.claimer._scanner._lookback._next_slice_at = 0.0


class _GivenUpError(Exception):
    pass


def update_limits(alias: str, ids: list[int]) -> None:
    """Apply the limits in the code to the jobs with *ids*, as the newest worker would."""
    with closing(Session(alias, "test limits")) as session:
        LimitUpdater(worker_config(database=alias), "newest", lambda: None)._update(session, ids)
