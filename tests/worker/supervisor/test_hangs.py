"""How the supervisor tells a hung child from a busy one."""

from unittest.mock import Mock

import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.ipc.claim_table import ClaimState, Vitals
from django_pgqueue.worker.supervisor.hangs import (
    LOOP_STALLED_SECONDS,
    UNRESPONSIVE_SECONDS,
    ChildMonitor,
    HangDetector,
)
from tests.support.workers.stand_ins import FakeChild

GRACE = 25.0


class Simulation:
    """A `HangDetector` that is given simulated vitals once a second."""

    def __init__(self, clock):
        self.clock = clock
        clock.now = 1000.0
        self.held = []
        self.is_stopped = self.runs_one_job = False
        self.is_loop_alive = self.is_interpreter_alive = True
        self._loop_alive_at = self._interpreter_alive_at = self.clock.now
        self._detector = HangDetector(GRACE)

    def advance(self, seconds, step=1.0):
        """Advance the clock. Return the first hang and the seconds until it was detected, or ``None``."""
        for passed in range(1, int(seconds / step) + 1):
            self.clock.now += step
            self._loop_alive_at = self.clock.now if self.is_loop_alive else self._loop_alive_at
            self._interpreter_alive_at = self.clock.now if self.is_interpreter_alive else self._interpreter_alive_at
            vitals = Vitals(loop_alive_at=self._loop_alive_at, interpreter_alive_at=self._interpreter_alive_at)
            overdue = {claim: deadline for claim, deadline in self.held if deadline < self.clock.now}
            if hang := self._detector.check(
                vitals, overdue, is_stopped=self.is_stopped, runs_one_job=self.runs_one_job
            ):
                return hang, passed * step
        return None


@pytest.fixture
def child(clock):
    return Simulation(clock)


def holding(deadline, job_id=1):
    return Claim(job_id, 1), deadline


def test_healthy_child_may_run_tasks_indefinitely(child):
    assert child.advance(100_000) is None


def test_stalled_loop_in_a_live_interpreter_is_a_hang(child):
    child.is_loop_alive = False

    hang, after = child.advance(1000)

    assert LOOP_STALLED_SECONDS < after <= LOOP_STALLED_SECONDS + 2
    assert not hang.is_responsive and not hang.blames_tasks


def test_unresponsive_interpreter_gets_a_long_timeout(child):
    child.is_loop_alive = child.is_interpreter_alive = False

    hang, after = child.advance(10_000)

    assert UNRESPONSIVE_SECONDS < after <= UNRESPONSIVE_SECONDS + 2
    assert not hang.is_responsive and hang.blames_tasks


def test_occasional_activity_resets_the_unresponsive_timeout(child):
    child.is_loop_alive = child.is_interpreter_alive = False
    for _ in range(10):
        assert child.advance(UNRESPONSIVE_SECONDS - 10) is None
        child.is_loop_alive = child.is_interpreter_alive = True
        assert child.advance(1) is None
        child.is_loop_alive = child.is_interpreter_alive = False


def test_overdue_task_gets_the_grace_period_and_a_graceful_stop(child):
    child.held = [holding(child.clock.now + 10)]

    hang, after = child.advance(1000)

    assert 10 + GRACE < after <= 10 + GRACE + 2
    assert hang.is_responsive
    assert "job 1" in hang.reason


def test_the_task_with_the_earlier_deadline_is_blamed(child):
    child.held = [holding(child.clock.now + 20, job_id=1), holding(child.clock.now + 10, job_id=2)]

    hang, _ = child.advance(1000)

    assert "job 2" in hang.reason


def test_grace_period_starts_at_the_deadline_not_the_previous_check(child):
    """Otherwise the child, which keeps its own time, would wait for the task a second time."""
    child.held = [holding(child.clock.now + 10)]

    _, after = child.advance(1000, step=1.001)

    assert 10 + GRACE < after <= 10 + GRACE + 2


def test_overdue_task_in_an_unresponsive_child_gets_no_graceful_stop(child):
    child.held = [holding(child.clock.now + 10)]
    child.is_loop_alive = child.is_interpreter_alive = False

    hang, after = child.advance(1000)

    assert 10 + GRACE < after <= 10 + GRACE + 2
    assert not hang.is_responsive


@pytest.mark.parametrize(
    ("deadline", "gil_held_from", "expected"), [(20, 0, 30), (2, 0, 12), (2, 8, 18), (2, 1000, 2 + GRACE)]
)
def test_a_childs_only_job_keeps_its_grace_period_unless_it_holds_the_gil(child, deadline, gil_held_from, expected):
    child.runs_one_job = True
    child.held = [holding(child.clock.now + deadline)]
    began = child.clock.now

    if not child.advance(gil_held_from):
        child.is_loop_alive = child.is_interpreter_alive = False
        assert child.advance(1000)

    assert expected <= child.clock.now - began <= expected + 2


@pytest.mark.parametrize(
    ("other_job", "grace", "expected"),
    [("prefetched", 300, 10), ("prefetched", 3, 3), ("running", 300, 300), ("finished", 300, 300)],
)
def test_a_child_that_holds_the_gil_gets_its_grace_period_only_for_other_jobs(clock, other_job, grace, expected):
    process = FakeChild(claims=[Claim(0, 1)])
    process.holds.append(ClaimState(Claim(1, 1), started=other_job == "running", finished=other_job == "finished"))
    process.stack_file = Mock(dumped=list)
    process.dump_stacks = Mock()
    process.set_vitals(loop_alive_at=clock.now, interpreter_alive_at=clock.now)
    monitor = ChildMonitor(process, grace)
    deadline = clock.now + 20
    process.overdue = lambda: {Claim(0, 1): deadline} if clock.now > deadline else {}

    while not process.was_killed and clock.now < deadline + 400:
        clock.now += 1
        monitor.check()

    assert expected <= clock.now - deadline <= expected + 2


def test_overdue_time_does_not_accumulate_across_tasks(child):
    for job_id in range(100):
        child.held = [holding(child.clock.now - 1, job_id)]
        assert child.advance(GRACE - 5) is None


def test_a_stopped_child_is_left_alone(child):
    child.held = [holding(child.clock.now + 1)]
    child.is_loop_alive = child.is_interpreter_alive = False
    child.is_stopped = True

    assert child.advance(10_000) is None


def test_suspended_machine_is_not_a_hang(child):
    """Hours pass between two checks, and the child has not been scheduled yet."""
    child.held = [holding(child.clock.now + 1)]
    child.advance(1)
    child.is_loop_alive = child.is_interpreter_alive = False

    assert child.advance(36_000, step=36_000) is None
    assert child.advance(5) is None
    child.is_loop_alive = child.is_interpreter_alive = True
    child.held = []
    assert child.advance(1000) is None


def test_starting_child_is_not_checked(child):
    """Importing a large project has no time limit."""
    nothing = Vitals()
    for _ in range(1000):
        child.clock.now += 1
        assert child._detector.check(nothing, {}, is_stopped=False) is None


@pytest.mark.parametrize("is_starting", [True, False], ids=["slow imports", "C code that holds the interpreter"])
def test_loop_is_not_stalled_while_the_interpreter_could_not_run(child, is_starting):
    if is_starting:
        child._loop_alive_at = child._interpreter_alive_at = 0.0
    child.is_loop_alive = child.is_interpreter_alive = False
    assert child.advance(LOOP_STALLED_SECONDS * 2) is None

    child.is_interpreter_alive = True

    _, seconds = child.advance(LOOP_STALLED_SECONDS * 2)
    assert seconds > LOOP_STALLED_SECONDS
