"""What a silent child is taken for."""

import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.ipc.claim_table import ClaimState, Vitals
from django_pgqueue.worker.supervisor import hangs
from django_pgqueue.worker.supervisor.hangs import LOOP_STALLED_SECONDS, UNRESPONSIVE_SECONDS, HangDetector

GRACE = 25.0


class FakeChild:
    """A child whose vital signs are set by hand, looked at once a second."""

    def __init__(self, monkeypatch):
        self.now = 1000.0
        self.held = []
        self.is_stopped = False
        self.is_loop_alive = self.is_interpreter_alive = True
        self._loop_alive_at = self._interpreter_alive_at = self.now
        monkeypatch.setattr(hangs.time, "monotonic", lambda: self.now)
        self._detector = HangDetector(GRACE)

    def advance(self, seconds, step=1.0):
        """Return the first verdict, and after how many seconds."""
        for passed in range(1, int(seconds / step) + 1):
            self.now += step
            self._loop_alive_at = self.now if self.is_loop_alive else self._loop_alive_at
            self._interpreter_alive_at = self.now if self.is_interpreter_alive else self._interpreter_alive_at
            vitals = Vitals(loop_alive_at=self._loop_alive_at, interpreter_alive_at=self._interpreter_alive_at)
            if hang := self._detector.check(vitals, self.held, is_stopped=self.is_stopped):
                return hang, passed * step
        return None


@pytest.fixture
def child(monkeypatch):
    return FakeChild(monkeypatch)


def holding(deadline, job_id=1, started=True):
    return ClaimState(Claim(job_id, 1), started, deadline)


def test_a_healthy_child_is_left_alone_however_long_its_tasks_run(child):
    child.held = [holding(0.0)]

    assert child.advance(100_000) is None


def test_a_loop_that_does_not_turn_while_the_child_breathes_is_wedged(child):
    child.is_loop_alive = False

    hang, after = child.advance(1000)

    assert LOOP_STALLED_SECONDS < after <= LOOP_STALLED_SECONDS + 2
    assert not hang.is_responsive and not hang.blames_tasks


def test_a_child_that_does_not_breathe_works_hard_and_has_a_long_time(child):
    child.is_loop_alive = child.is_interpreter_alive = False

    hang, after = child.advance(10_000)

    assert UNRESPONSIVE_SECONDS < after <= UNRESPONSIVE_SECONDS + 2
    assert not hang.is_responsive and hang.blames_tasks


def test_a_child_that_breathes_now_and_then_is_never_unresponsive(child):
    child.is_loop_alive = child.is_interpreter_alive = False
    for _ in range(10):
        assert child.advance(UNRESPONSIVE_SECONDS - 10) is None
        child.is_loop_alive = child.is_interpreter_alive = True
        assert child.advance(1) is None
        child.is_loop_alive = child.is_interpreter_alive = False


def test_a_task_over_its_deadline_has_the_grace_period_and_the_child_hears_of_it(child):
    child.held = [holding(child.now + 10)]

    hang, after = child.advance(1000)

    assert 10 + GRACE < after <= 10 + GRACE + 2
    assert hang.is_responsive
    assert "job 1" in hang.reason


def test_the_grace_period_begins_at_the_deadline_and_not_at_the_look_before_it(child):
    """Else the child, which counts for itself, would wait for the task a second time."""
    child.held = [holding(child.now + 10)]

    _, after = child.advance(1000, step=1.001)

    assert 10 + GRACE < after <= 10 + GRACE + 2


def test_a_child_that_neither_breathes_nor_ends_its_task_in_time_cannot_hear(child):
    child.held = [holding(child.now + 10)]
    child.is_loop_alive = child.is_interpreter_alive = False

    hang, after = child.advance(1000)

    assert 10 + GRACE < after <= 10 + GRACE + 2
    assert not hang.is_responsive


def test_tasks_that_end_in_their_grace_period_are_not_added_up(child):
    for job_id in range(100):
        child.held = [holding(child.now - 1, job_id)]
        assert child.advance(GRACE - 5) is None


def test_a_deadline_of_a_job_that_has_not_started_is_none(child):
    child.held = [holding(child.now - 1, started=False)]

    assert child.advance(1000) is None


def test_a_stopped_child_is_left_alone(child):
    child.held = [holding(child.now + 1)]
    child.is_loop_alive = child.is_interpreter_alive = False
    child.is_stopped = True

    assert child.advance(10_000) is None


def test_a_child_that_was_asleep_with_everybody_has_kept_no_one_waiting(child):
    """A suspended machine, a frozen container: hours pass between two looks, and it has not yet got a turn."""
    child.held = [holding(child.now + 1)]
    child.advance(1)
    child.is_loop_alive = child.is_interpreter_alive = False

    assert child.advance(36_000, step=36_000) is None
    assert child.advance(5) is None
    child.is_loop_alive = child.is_interpreter_alive = True
    child.held = []
    assert child.advance(1000) is None


def test_a_child_that_has_not_begun_is_not_judged(child):
    """Importing a large project takes as long as it takes."""
    nothing = Vitals()
    for _ in range(1000):
        child.now += 1
        assert child._detector.check(nothing, [], is_stopped=False) is None


@pytest.mark.parametrize("is_starting", [True, False], ids=["slow imports", "C code that holds the interpreter"])
def test_a_loop_is_not_blamed_for_the_time_in_which_it_could_not_run(child, is_starting):
    if is_starting:
        child._loop_alive_at = child._interpreter_alive_at = 0.0
    child.is_loop_alive = child.is_interpreter_alive = False
    assert child.advance(LOOP_STALLED_SECONDS * 2) is None

    child.is_interpreter_alive = True

    _, seconds = child.advance(LOOP_STALLED_SECONDS * 2)
    assert seconds > LOOP_STALLED_SECONDS
