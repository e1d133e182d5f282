"""Where a child is watched and replaced: what its supervisor makes of its end."""

import logging

import pytest

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.ipc.claim_table import ClaimState, Vitals
from django_pgqueue.worker.ipc.process import ChildStatus
from django_pgqueue.worker.ipc.protocol import EXIT_RETIRED
from django_pgqueue.worker.supervisor import hangs, restarts
from django_pgqueue.worker.supervisor.hangs import Hang
from django_pgqueue.worker.supervisor.restarts import ChildManager
from django_pgqueue.worker.supervisor.supervisor import Supervisor
from tests.support.helpers import worker_config as config


class FakeChild:
    """A child that ends when the test says so."""

    application_name = "child"
    status_pipe = -1

    def __init__(self, config, name):
        self.pid = self.owner = f"child {id(self)}"
        self.stop_requested = False
        self.was_killed = False
        self.is_retiring = False
        self.is_suspect = False
        self.code = None
        self.holds = []
        self.scans = 0

    def read_status(self):
        return ChildStatus(has_started=True)

    def read_stats(self):
        return TaskCounters()

    def exit_code(self):
        return self.code

    def vitals(self):
        return Vitals()

    def held(self):
        return self.holds

    def held_count(self):
        return len(self.holds)

    @property
    def takes_jobs(self):
        return not (self.is_retiring or self.stop_requested)

    def retire(self):
        self.is_retiring = True

    def request_scan(self):
        self.scans += 1

    def is_stopped(self):
        return False

    def stop(self, grace):
        self.stop_requested = True

    def kill(self):
        self.was_killed = True

    def wait(self, seconds):
        return self.code

    def close(self):
        pass


@pytest.fixture
def make_manager(monkeypatch):
    monkeypatch.setattr(restarts, "ChildProcess", FakeChild)

    def make(**changes):
        deaths = []
        manager = ChildManager(config(**changes), "worker", deaths.append, lambda figures: None)
        manager.deaths = deaths
        manager.poll()
        return manager

    return make


def report_hang(manager, *, is_responsive=True, blames_tasks=False):
    """Let the child be found to hang."""
    manager._monitor._detector.check = lambda *args, **options: Hang("it hangs", is_responsive, blames_tasks)
    manager.poll()


HELD = [ClaimState(Claim(1, 1), True)]


@pytest.mark.parametrize("held", [[], HELD], ids=["all ended", "one goes on"])
def test_a_child_that_was_replaced_does_not_end_a_burst(make_manager, held):
    """It was told to stop, and has left jobs to others."""
    manager = make_manager(burst=True)
    first = manager.child
    report_hang(manager)
    assert first.stop_requested

    first.holds, first.code = held, 0
    manager.poll()

    assert not manager.is_finished
    assert manager.child not in (None, first)


def test_a_burst_is_over_when_a_child_has_nothing_left(make_manager):
    manager = make_manager(burst=True)

    manager.child.code = 0
    manager.poll()

    assert manager.is_finished


def test_a_stop_during_a_replacement_starts_no_other_child(make_manager):
    manager = make_manager()
    first = manager.child
    report_hang(manager)

    manager.stop(5.0)
    first.code = 0
    manager.poll()

    assert manager.is_finished
    assert len(manager.deaths) == 1


def test_a_second_signal_during_a_replacement_kills_and_reports_once(make_manager):
    manager = make_manager()
    first = manager.child
    report_hang(manager)
    manager.stop(5.0)

    first.code = -9
    manager.kill()
    manager.poll()

    assert manager.is_finished and first.was_killed
    assert [death.blames_tasks for death in manager.deaths] == [False]


def test_a_child_that_does_not_end_in_its_time_is_killed(make_manager, monkeypatch):
    manager = make_manager(grace=0.0)
    report_hang(manager)
    assert not manager.child.was_killed

    monkeypatch.setattr(hangs.time, "monotonic", lambda: manager._monitor._kill_at + 1)
    manager.poll()

    assert manager.child.was_killed


def test_a_child_that_speaks_often_is_not_watched_each_time(make_manager, monkeypatch):
    """What it holds is a table of thousands; and what is the matter with it takes seconds to tell."""
    manager = make_manager()
    times = [100 + 0.02 * turn for turn in range(100)]
    scans = []
    manager._monitor._detector.check = lambda *args, **options: scans.append(hangs.time.monotonic())

    for now in times:
        monkeypatch.setattr(hangs.time, "monotonic", lambda now=now: now)
        manager.poll()

    assert scans == pytest.approx([100, 100.5, 101, 101.5], abs=0.03)


@pytest.mark.parametrize("blames_tasks", [True, False])
def test_tasks_are_blamed_for_a_child_that_gave_no_sign_of_life_only(make_manager, blames_tasks):
    manager = make_manager()
    first = manager.child
    report_hang(manager, is_responsive=False, blames_tasks=blames_tasks)
    assert first.was_killed

    first.holds, first.code = HELD, -9
    manager.poll()

    [death] = manager.deaths
    assert (death.blames_tasks, death.cause, death.held) == (blames_tasks, "it hangs", HELD)


def test_a_recycled_child_is_replaced_at_once_and_one_that_died_after_a_pause(make_manager, caplog):
    caplog.set_level(logging.INFO, "django_pgqueue")
    manager = make_manager()
    first = manager.child

    first.code = EXIT_RETIRED
    manager.poll()
    second = manager.child
    assert second not in (None, first)
    second.code = EXIT_RETIRED
    second.holds = HELD  # a task has ended the process with this code
    manager.poll()

    assert manager.child is None and manager.restart_at > 0
    assert "died (exit code 10)" in caplog.text


@pytest.fixture
def supervisor(monkeypatch):
    monkeypatch.setattr(restarts, "ChildProcess", FakeChild)
    supervisor = Supervisor(config(processes=2))
    poll_all(supervisor)
    return supervisor


def poll_all(supervisor):
    for manager in supervisor._managers:
        manager.poll()
    supervisor._replace_retired()


def test_a_child_that_claims_no_more_is_not_asked_to_look_for_jobs(supervisor):
    """Where no notification arrives, every second look would find nothing."""
    retired, other = supervisor._children()
    retired.is_retiring = True

    for _ in range(4):
        supervisor._request_poll()

    assert (retired.scans, other.scans) == (0, 4)


def test_no_more_children_are_left_to_their_last_jobs_than_there_are_processes(supervisor):
    """Each may have a job of hours, and a thousand others a minute would start a thousand processes."""
    for _ in range(5):
        for child in supervisor._children():
            child.is_retiring = True
        poll_all(supervisor)
    assert len(supervisor._children()) == 4

    first = supervisor._children()[0]
    first.code = EXIT_RETIRED
    poll_all(supervisor)
    poll_all(supervisor)
    assert len(supervisor._children()) == 4
    assert first not in supervisor._children()
    assert sum(child.is_retiring for child in supervisor._children()) == 3


def test_many_timeouts_at_once_start_one_child_after_the_other_and_somebody_claims(supervisor):
    """Each timeout asks for a new process, and in the worst case all tasks are over their time."""
    for _ in range(20):
        for child in supervisor._children():
            child.is_suspect = True
        started_before = set(supervisor._children())
        poll_all(supervisor)
        poll_all(supervisor)

        assert len(set(supervisor._children()) - started_before) <= 2
        assert any(child.takes_jobs for child in supervisor._children())

    assert len(supervisor._children()) == 5


def test_a_suspect_child_is_replaced_when_the_last_successor_has_started(supervisor, monkeypatch):
    poll_all(supervisor)
    first, second = supervisor._children()
    monkeypatch.setattr(FakeChild, "read_status", lambda child: ChildStatus())
    first.is_suspect = second.is_suspect = True

    poll_all(supervisor)
    poll_all(supervisor)
    assert (first.is_retiring, second.is_retiring) == (True, False)

    monkeypatch.undo()
    for manager in supervisor._managers:
        manager._is_ready = True
    supervisor._replace_retired()
    assert second.is_retiring


def test_what_a_child_leaves_that_waited_for_a_lost_lock_goes_back(make_manager, caplog):
    manager = make_manager()
    manager.child.is_suspect = True
    manager.child.holds = HELD
    manager.child.code = EXIT_RETIRED

    manager.poll()

    [death] = manager.deaths
    assert not death.blames_tasks


def test_a_child_with_a_task_that_does_not_end_is_replaced_before_it_has_ended(supervisor):
    """Its other jobs have the grace period, in which nobody would claim."""
    stuck = supervisor._children()[0]
    report_hang(supervisor._managers[0])

    poll_all(supervisor)
    poll_all(supervisor)

    assert stuck.stop_requested
    assert sum(child.takes_jobs for child in supervisor._children()) == 2
