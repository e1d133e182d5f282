"""How the supervisor monitors children, interprets their exits and replaces them."""

import logging
from types import SimpleNamespace

import pytest
from django.core.management import call_command

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.management.commands import runworker
from django_pgqueue.worker.ipc.claim_table import ClaimState
from django_pgqueue.worker.ipc.process import ChildStatus, Launcher
from django_pgqueue.worker.ipc.protocol import EXIT_RETIRED
from django_pgqueue.worker.logs import _Formatter
from django_pgqueue.worker.maintenance.pause_watcher import Drain
from django_pgqueue.worker.maintenance.recovery import DeadLetters
from django_pgqueue.worker.supervisor import restarts
from django_pgqueue.worker.supervisor.hangs import Hang
from django_pgqueue.worker.supervisor.restarts import ChildManager
from django_pgqueue.worker.supervisor.supervisor import Supervisor
from tests.support.helpers import worker_config as config
from tests.support.workers.stand_ins import FakeChild


@pytest.fixture
def make_manager(monkeypatch):
    monkeypatch.setattr(restarts, "ChildProcess", FakeChild)

    def make(**changes):
        deaths = []
        manager = ChildManager(
            config(**changes), "worker", deaths.append, lambda figures: None, Drain(), Launcher(), DeadLetters(list)
        )
        manager.deaths = deaths
        manager.poll()
        return manager

    return make


def report_hang(manager, *, is_responsive=True, blames_tasks=False):
    """Make the monitor detect a hang."""
    manager._monitor._detector.check = lambda *args, **options: Hang("it hangs", is_responsive, blames_tasks)
    manager.poll()


HELD = [ClaimState(Claim(1, 1), True)]


@pytest.mark.parametrize("held", [[], HELD], ids=["all ended", "one goes on"])
def test_replacing_a_hung_child_does_not_end_a_burst(make_manager, held):
    """The child was stopped, so jobs may remain."""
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


def test_hung_child_is_killed_after_the_grace_period(make_manager, clock):
    manager = make_manager(grace=0.0)
    report_hang(manager)
    assert not manager.child.was_killed

    clock.now = manager._monitor._kill_at + 1
    manager.poll()

    assert manager.child.was_killed


def test_hang_checks_are_throttled(make_manager, clock):
    """The claim table can hold thousands of claims, and hangs take seconds to detect anyway."""
    manager = make_manager()
    times = [100 + 0.02 * step for step in range(100)]
    scans = []
    manager._monitor._detector.check = lambda *args, **options: scans.append(clock.now)

    for now in times:
        clock.now = now
        manager.poll()

    assert scans == pytest.approx([100, 100.5, 101, 101.5], abs=0.03)


@pytest.mark.parametrize("blames_tasks", [True, False])
def test_tasks_are_blamed_only_for_an_unresponsive_child(make_manager, blames_tasks):
    manager = make_manager()
    first = manager.child
    report_hang(manager, is_responsive=False, blames_tasks=blames_tasks)
    assert first.was_killed

    first.holds, first.code = HELD, -9
    manager.poll()

    [death] = manager.deaths
    assert (death.blames_tasks, death.cause, death.held) == (blames_tasks, "it hangs", HELD)
    assert "memory" not in death.crash_error(1).message


@pytest.mark.parametrize("code", [-9, -11, 9])
def test_only_a_sigkill_suggests_a_lack_of_memory(make_manager, code):
    manager = make_manager()
    manager.child.holds, manager.child.code = HELD, code

    manager.poll()

    assert ("memory" in manager.deaths[0].crash_error(1).message) == (code == -9)


def test_recycled_child_is_replaced_at_once_and_a_dead_one_after_a_delay(make_manager, caplog):
    caplog.set_level(logging.INFO, "django_pgqueue")
    manager = make_manager()
    first = manager.child

    first.code = EXIT_RETIRED
    manager.poll()
    second = manager.child
    assert second not in (None, first)
    second.code = EXIT_RETIRED
    second.holds = HELD  # a task exited the process with this code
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


@pytest.mark.parametrize("announces", [False, True], ids=["exits", "retires first"])
def test_the_progress_of_a_recycled_child_counts_until_its_replacement_runs(supervisor, announces):
    recycled, other = supervisor._children.live()
    recycled.set_vitals(database_ok_at=50.0)
    other.set_vitals(database_ok_at=90.0)
    recycled.is_retiring = announces
    poll_all(supervisor)

    recycled.code = EXIT_RETIRED
    poll_all(supervisor)

    assert recycled not in supervisor._children.live()
    assert supervisor._loop_ok_at() == 50.0


@pytest.mark.parametrize("last_progress", [0.0, 5.0], ids=["never starts", "hangs"])
def test_recycled_children_do_not_hide_another_that_makes_no_progress(supervisor, last_progress):
    recycled, stuck = supervisor._children.live()
    recycled.set_vitals(database_ok_at=50.0)
    stuck.set_vitals(database_ok_at=last_progress)

    recycled.code = EXIT_RETIRED
    poll_all(supervisor)

    assert supervisor._loop_ok_at() == last_progress


def test_retiring_child_is_not_asked_to_poll(supervisor):
    """Without notifications, every other poll would be wasted."""
    retired, other = supervisor._children.live()
    retired.is_retiring = True

    for _ in range(4):
        supervisor._request_poll()

    assert (retired.scans, other.scans) == (0, 4)


def test_at_most_as_many_children_drain_as_there_are_processes(supervisor):
    """Otherwise frequent recycling combined with long jobs would start an unbounded number of processes."""
    for _ in range(5):
        for child in supervisor._children.live():
            child.is_retiring = True
        poll_all(supervisor)
    assert len(supervisor._children.live()) == 4

    first = supervisor._children.live()[0]
    first.code = EXIT_RETIRED
    poll_all(supervisor)
    poll_all(supervisor)
    assert len(supervisor._children.live()) == 4
    assert first not in supervisor._children.live()
    assert sum(child.is_retiring for child in supervisor._children.live()) == 3


def test_many_timeouts_replace_children_one_at_a_time(supervisor):
    """Each timeout needs a new process, and some child must keep claiming even if all tasks time out."""
    for _ in range(20):
        for child in supervisor._children.live():
            child.is_suspect = True
        started_before = set(supervisor._children.live())
        poll_all(supervisor)
        poll_all(supervisor)

        assert len(set(supervisor._children.live()) - started_before) <= 2
        assert any(child.takes_jobs for child in supervisor._children.live())

    assert len(supervisor._children.live()) == 5


def test_suspect_child_is_replaced_once_the_previous_replacement_is_ready(supervisor, monkeypatch):
    poll_all(supervisor)
    first, second = supervisor._children.live()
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


def test_jobs_of_a_deadlocked_child_are_not_blamed(make_manager, caplog):
    manager = make_manager()
    manager.child.is_suspect = True
    manager.child.holds = HELD
    manager.child.code = EXIT_RETIRED

    manager.poll()

    [death] = manager.deaths
    assert not death.blames_tasks


def test_child_with_an_overdue_task_is_replaced_before_it_exits(supervisor):
    """Otherwise no child would claim during its grace period."""
    stuck = supervisor._children.live()[0]
    report_hang(supervisor._managers[0])

    poll_all(supervisor)
    poll_all(supervisor)

    assert stuck.stop_requested
    assert sum(child.takes_jobs for child in supervisor._children.live()) == 2


def test_only_a_few_single_slot_children_are_left_waiting_to_exit(monkeypatch, clock, caplog):
    monkeypatch.setattr(restarts, "ChildProcess", FakeChild)
    supervisor = Supervisor(config(concurrency=1))
    poll_all(supervisor)
    [first] = supervisor._children.live()

    def wait():
        for _ in range(20):
            for child in supervisor._children.live():
                child.is_retiring = True
            clock.now += restarts.SLOW_EXIT_SECONDS
            poll_all(supervisor)
        return len(supervisor._children.live())

    first.holds = HELD
    assert wait() == 1
    first.holds = []
    assert wait() == 4
    assert caplog.text.count("its replacement has to wait") == 1


@pytest.mark.parametrize(("flags", "allowed"), [([], 25), (["--grace=3"], 3), (["--grace=0"], 0)])
def test_reloading_does_not_shorten_the_time_after_a_timeout(make_manager, monkeypatch, clock, flags, allowed):
    configs = []
    monkeypatch.setattr(runworker, "_run_in_this_process", configs.append)
    call_command("runworker", "--reload", *flags)
    manager = make_manager(grace=configs[0].grace, overrun=configs[0].overrun)
    child, deadline = manager.child, clock.now
    child.overdue = lambda: {Claim(1, 1): deadline}

    while not child.commands:
        clock.now += 1
        child.set_vitals(loop_alive_at=clock.now, interpreter_alive_at=clock.now)
        manager.poll()

    assert (clock.now - deadline, child.commands[0].grace) == (allowed + 1, allowed)


def test_the_stack_of_a_killed_child_has_a_line_for_each_frame(make_manager, caplog):
    manager = make_manager()
    manager.child.stack_file = SimpleNamespace(dumped=lambda: ["in parse\nin validate\n"])
    manager._monitor._has_dumped = True

    manager._monitor._kill()

    assert _Formatter().format(caplog.records[-1]).splitlines()[1:] == ["  in parse", "  in validate"]
