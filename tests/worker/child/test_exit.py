"""How a child handles lost claims, retires and exits."""

import threading

import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.child.lifecycle import SUPERVISOR_REPLY_SECONDS
from django_pgqueue.worker.ipc.protocol import SUSPECT
from tests.support.helpers import InThread, row, run_sql, wait_until
from tests.support.jobs import enqueue, enqueue_jobs

pytestmark = pytest.mark.django_db(transaction=True)


# ---- lost claims


def test_burst_scans_again_after_a_lost_claim(make_driver):
    """The lost job may have enqueued others."""
    driver = make_driver(burst=True)
    lost = enqueue()
    driver.run_until(lambda: driver.claimer.has_no_due_jobs)
    run_sql("UPDATE django_pgqueue_job SET claim_version = 7")
    following = enqueue()
    driver.lose(Claim(lost, 1))
    driver.finish_all()

    driver.run_until(lambda: driver.ids_in_flight == {following})

    assert row(lost, "status") == ("running",)


def test_lost_jobs_deadline_is_not_written_to_a_reused_table_entry(make_driver):
    """While the first task is being interrupted, the second finishes and a third job reuses its entry."""
    driver = make_driver()
    enqueue_jobs(2)
    driver.run_once()
    third = Claim(enqueue(), 1)

    def take_the_place(reason):
        driver.end_task(second)
        driver.wake()
        driver.run_until(lambda: driver.claims_in_flight == {first, third})

    first = driver.begin_task(interrupt=take_the_place)
    second = driver.begin_task(interrupt=lambda reason: None)
    driver.lose(first), driver.lose(second)
    driver.run_once()

    driver.interrupt_overdue()

    deadlines = {entry.claim: entry.deadline for entry in driver.claim_table.read()}
    assert 0 < deadlines[first] <= driver.clock.now
    assert deadlines[third] == 0.0


def test_job_lost_before_it_started_is_dropped(make_driver):
    """Otherwise a stopping child would wait for it."""
    driver = make_driver()
    job_id = enqueue()
    driver.run_until(lambda: driver.claims_in_flight)
    driver.lose(Claim(job_id, 1))
    driver.run_once()

    driver.child.stop(grace=10.0)
    driver.run_once()

    assert not driver.claims_in_flight
    assert not driver.published


# ---- interrupted tasks


def test_only_a_suspect_child_is_watched_for_a_deadlock_and_waits_for_a_replacement(make_driver, monkeypatch):
    driver, sent, checked = make_driver(), [], []
    job_id = enqueue()
    driver.run_once()
    monkeypatch.setattr(driver.loop.status, "send", sent.append)
    monkeypatch.setattr(driver.child._deadlock, "check", checked.append)
    driver.child._on_watchdog_tick()
    assert not checked

    driver.slots.is_suspect = True
    for _ in range(3):
        driver.wake()
        driver.run_once()
    driver.child._on_watchdog_tick()

    assert (sent.count(SUSPECT), len(checked)) == (1, 1)
    assert row(job_id, "status") == ("pending",)
    driver.clock.now += SUPERVISOR_REPLY_SECONDS
    driver.run_until(lambda: driver.ids_in_flight == {job_id})


def test_a_child_that_asks_for_a_replacement_keeps_claiming_until_there_is_room_for_one(make_driver):
    driver, job_id = make_driver(), enqueue()

    driver.child._ask_for_replacement()

    driver.run_until(lambda: driver.ids_in_flight == {job_id})


# ---- shutdown


def test_loop_wakes_at_the_end_of_the_grace_period_during_an_outage(make_driver, monkeypatch):
    driver = make_driver()
    enqueue()
    driver.run_once()
    driver.finish_all()
    driver.session.close()
    driver.refuse_connections(monkeypatch)
    monkeypatch.setattr(driver.loop.transaction, "recover_from", lambda error: 100.0)

    driver.child.stop(grace=0.5)

    driver.run_once()
    assert driver.run_once() <= 0.5


@pytest.mark.parametrize("burst", [False, True])
def test_child_claims_nothing_after_max_jobs(make_driver, monkeypatch, burst):
    driver = make_driver(max_jobs=1, burst=burst)
    enqueue_jobs(3)
    driver.run_once()
    driver.finish_all()
    monkeypatch.setattr(driver.claimer, "claim", None)

    driver.run_once()

    assert driver.is_finished


def test_child_over_max_memory_runs_one_job_before_retiring(make_driver):
    """Otherwise equally large children would replace each other endlessly."""
    driver = make_driver(max_memory=1)
    driver.run_once()
    assert not driver.is_finished

    enqueue()
    driver.wake()
    driver.run_until(lambda: driver.ids_in_flight)
    assert not driver.is_finished

    driver.finish_all()
    driver.run_once()

    assert driver.is_finished


def test_prefetched_jobs_do_not_count_toward_max_jobs(make_driver):
    """They may be released, and the child would retire having run almost nothing."""
    driver = make_driver(max_jobs=50)
    driver.expect_short_jobs()
    enqueue_jobs(60)

    driver.run_until(lambda: len(driver.claims_in_flight) == 50)

    assert not driver.loop.is_retiring


@pytest.mark.system
def test_child_waiting_for_receivers_at_exit_does_not_appear_hung(make_driver):
    """Otherwise it would be killed after 30 seconds, and the queued signals would never be sent."""
    driver = make_driver(burst=True)
    may_end = threading.Event()
    driver.child._reporter._receivers._thread = threading.Thread(target=may_end.wait, daemon=True)

    running = InThread(driver.child.run)
    interrupter = driver.child._interrupter
    wait_until(lambda: interrupter.ident and not interrupter.is_alive(), "the end of the loop")
    loop_alive_at = driver.claim_table.vitals().loop_alive_at
    driver.clock.now += 1
    wait_until(lambda: driver.claim_table.vitals().loop_alive_at > loop_alive_at, "a sign of life")
    may_end.set()

    assert running.result() == 0
