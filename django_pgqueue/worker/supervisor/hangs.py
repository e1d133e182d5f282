"""
Distinguish a hung child from a busy one, and terminate it.

A child writes timestamps (`Vitals`) to the memory that it shares with the supervisor. An unhealthy child is one of:

- Stopped by a signal or a debugger. It is left alone, and its leases are not renewed.
- Stalled: the interpreter runs, but the control loop does not. Its jobs would never be finalized.
- Overdue: a task keeps running long after its deadline. Only ending the process stops that task. If it holds
  the GIL, it can't be interrupted or clean up, so it gets the grace period only for the sake of other jobs.
- Unresponsive: no Python thread runs, as when C code holds the GIL. Such code usually returns, so the timeout is long
  and the leases are renewed meanwhile.

Silence is measured by adding up the gaps between checks, each capped at MAX_COUNTED_GAP_SECONDS. Suspending the
machine, or stopping the supervisor together with its children, therefore does not count as a hang.
"""

import logging
from collections.abc import Mapping
from typing import NamedTuple

from django_pgqueue.core import clock
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.ipc.claim_table import Vitals
from django_pgqueue.worker.ipc.process import ChildProcess

logger = logging.getLogger("django_pgqueue")

MAX_COUNTED_GAP_SECONDS = 2.0
LOOP_STALLED_SECONDS = 30.0
INTERPRETER_SILENT_SECONDS = 10.0  # after this, assume that the child cannot read commands either
GIL_HELD_SECONDS = 3.0  # after this, assume that no Python thread is running, so that their stacks can be dumped
UNRESPONSIVE_SECONDS = 600.0
CHECK_INTERVAL_SECONDS = 0.5  # reading thousands of claims takes milliseconds, and the supervisor wakes often
KILL_AFTER_SECONDS = 5.0  # after the grace period

ISOLATION_ADVICE = (
    " Jobs that are cut short start again, except those that must not run twice, such as Celery tasks without"
    " acks_late, which become dead letters. To keep a task that hangs from affecting others, run it in a worker with"
    " --concurrency 1 --processes N."
)


class Hang(NamedTuple):
    """
    The *reason* why a child must exit. If it *is_responsive*, it is asked to stop and may finish its other jobs.

    *blames_tasks* means that any running task may be the cause, so each of their attempts counts as a crash.
    """

    reason: str
    is_responsive: bool = False
    blames_tasks: bool = False


class HangDetector:
    """Evaluates the vitals of one child, whose tasks may run for *grace* seconds past their deadlines."""

    def __init__(self, grace: float) -> None:
        self._grace = grace
        self._vitals = Vitals()
        self._checked_at = clock.now()
        self._loop_silent_for = 0.0
        self._interpreter_silent_for = 0.0
        self._overdue_for: dict[Claim, float] = {}

    def check(
        self, vitals: Vitals, overdue: Mapping[Claim, float], *, is_stopped: bool, runs_one_job: bool = False
    ) -> Hang | None:
        """Return why the child must exit, or ``None``. *overdue* holds the deadlines that its tasks have passed."""
        now = clock.now()
        has_started = vitals.interpreter_alive_at > 0.0  # importing the project has no time limit
        elapsed = min(now - self._checked_at, MAX_COUNTED_GAP_SECONDS) if has_started and not is_stopped else 0.0
        self._checked_at = now
        loop_is_silent = vitals.loop_alive_at == self._vitals.loop_alive_at
        interpreter_is_silent = vitals.interpreter_alive_at == self._vitals.interpreter_alive_at
        self._vitals = vitals
        self._loop_silent_for = self._loop_silent_for + elapsed if loop_is_silent else 0.0
        self._interpreter_silent_for = self._interpreter_silent_for + elapsed if interpreter_is_silent else 0.0
        if self._interpreter_silent_for >= INTERPRETER_SILENT_SECONDS:  # the loop could not have run either
            self._loop_silent_for = 0.0
        self._overdue_for = {
            claim: self._overdue_for.get(claim, 0.0) + min(elapsed, now - deadline)
            for claim, deadline in overdue.items()
        }
        return self._diagnose(runs_one_job) if has_started and not is_stopped else None

    @property
    def is_overdue_in_c_code(self) -> bool:
        """Whether a task is past its deadline, and the child is unable to report where."""
        return bool(self._overdue_for) and self._interpreter_silent_for > GIL_HELD_SECONDS

    def _diagnose(self, runs_one_job: bool) -> Hang | None:
        is_responsive = self._interpreter_silent_for < INTERPRETER_SILENT_SECONDS
        grace = min(self._grace, INTERPRETER_SILENT_SECONDS) if runs_one_job and not is_responsive else self._grace
        for claim, seconds in self._overdue_for.items():
            if seconds > grace:
                return Hang(
                    f"the task of job {claim.job_id} is still running {seconds:.0f} s past its deadline", is_responsive
                )
        if is_responsive and self._loop_silent_for > LOOP_STALLED_SECONDS:
            return Hang(f"its control loop has been stalled for {self._loop_silent_for:.0f} s")
        if self._interpreter_silent_for > UNRESPONSIVE_SECONDS:
            reason = f"its interpreter has been unresponsive for {self._interpreter_silent_for:.0f} s"
            return Hang(reason, blames_tasks=True)
        return None


class ChildMonitor:
    """Monitors *child* and terminates it if it hangs. From then on, *hang* holds the reason."""

    def __init__(self, child: ChildProcess, grace: float) -> None:
        self.hang: Hang | None = None
        self._child = child
        self._grace = grace
        self._detector = HangDetector(grace)
        self._check_at = 0.0
        self._kill_at = float("inf")
        self._has_dumped = False

    def check(self) -> None:
        """Check the child if a check is due, and kill it if it was asked to stop and is out of time."""
        now = clock.now()
        if now > self._kill_at:
            self._kill()
        elif now >= self._check_at:
            self._check_at = now + CHECK_INTERVAL_SECONDS
            child = self._child
            overdue = child.overdue()
            # A job that has finished counts too, because it would run again if its outcome isn't written.
            runs_one_job = bool(overdue) and sum(each.started or each.finished for each in child.held()) == 1
            hang = self._detector.check(
                child.vitals(), overdue, is_stopped=child.is_stopped(), runs_one_job=runs_one_job
            )
            if self._detector.is_overdue_in_c_code and not self._has_dumped:
                child.stack_file.clear()
                child.dump_stacks()  # in advance, so that killing the child never waits for them
            self._has_dumped = self._detector.is_overdue_in_c_code
            if hang is not None and self.hang is None:
                self.hang = hang
                self._terminate(hang)

    def _terminate(self, hang: Hang) -> None:
        child = self._child
        has_other_jobs = sum(each.started for each in child.held()) > 1
        advice = ISOLATION_ADVICE if has_other_jobs else ""
        if hang.is_responsive:
            logger.error(
                "Replacing child %s: %s. It stops claiming, and its other jobs have %g s to finish.%s",
                child.pid,
                hang.reason,
                self._grace,
                advice,
            )
            child.stop(self._grace)
            self._kill_at = clock.now() + self._grace + KILL_AFTER_SECONDS
        else:
            logger.error("Killing child %s: %s.%s", child.pid, hang.reason, advice)
            self._kill()

    def _kill(self) -> None:
        self._child.kill()
        if self._has_dumped and (stacks := self._child.stack_file.dumped()):
            self._has_dumped = False
            _log_stacks(self._child.pid, "\n".join(stacks).rstrip())


def _log_stacks(pid: int, stacks: str) -> None:
    """Line breaks in a message are escaped, so attach the *stacks* where formatters expect a stack."""
    if logger.isEnabledFor(logging.WARNING):
        text = "The stacks of the tasks in child %s were:"
        logger.handle(logger.makeRecord(logger.name, logging.WARNING, __file__, 0, text, (pid,), None, sinfo=stacks))
