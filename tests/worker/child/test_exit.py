"""How a child gives up claims, retires, and ends."""

import threading
import time

import pytest

from django_pgqueue.core.outcomes import Claim
from tests.support.helpers import InThread, enqueue, enqueue_jobs, here, row, wait_until

pytestmark = pytest.mark.django_db(transaction=True)


# ---- claims that are lost


def test_a_burst_looks_again_after_a_job_whose_claim_was_lost(make_driver):
    """It may have enqueued others before."""
    driver = make_driver(burst=True)
    lost = enqueue()
    driver.run_until(lambda: driver.claimer.is_drained)
    here("UPDATE django_pgqueue_job SET claim_version = 7")
    following = enqueue()
    driver.lose(Claim(lost, 1))
    driver.finish_all()

    driver.run_until(lambda: driver.ids_in_flight == {following})

    assert row(lost, "status") == ("running",)


def test_the_deadline_of_a_lost_job_is_not_written_to_the_place_of_another(make_driver):
    """Cancelling a statement takes its time; meanwhile the second has ended, and a third has its place."""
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
    assert 0 < deadlines[first] <= time.monotonic()
    assert deadlines[third] == 0.0


def test_a_job_that_was_lost_before_a_slot_began_it_is_forgotten(make_driver):
    """Otherwise a child that is told to stop would wait for it."""
    driver = make_driver()
    job_id = enqueue()
    driver.run_until(lambda: driver.claims_in_flight)
    driver.lose(Claim(job_id, 1))
    driver.run_once()

    driver.loop.stop(grace=10.0)
    driver.run_once()

    assert not driver.claims_in_flight
    assert not driver.published


# ---- the end of a child


def test_the_end_of_the_grace_period_is_not_slept_over_while_the_database_is_away(make_driver, monkeypatch):
    driver = make_driver()
    enqueue()
    driver.run_once()
    driver.finish_all()
    driver.session.close()
    driver.refuse_connections(monkeypatch)
    monkeypatch.setattr(driver.loop._transaction, "recover_from", lambda error: 100.0)

    driver.loop.stop(grace=0.5)

    driver.run_once()
    assert driver.run_once() <= 0.5


@pytest.mark.parametrize("burst", [False, True])
def test_a_child_that_has_run_its_number_of_jobs_looks_for_no_others(make_driver, monkeypatch, burst):
    driver = make_driver(max_jobs=1, burst=burst)
    enqueue_jobs(3)
    driver.run_once()
    driver.finish_all()
    monkeypatch.setattr(driver.claimer, "claim", None)

    driver.run_once()

    assert driver.is_finished


def test_a_child_that_uses_too_much_memory_from_its_start_is_not_replaced_before_it_has_run_something(make_driver):
    """The next one would be as large, and they would follow each other without a pause."""
    driver = make_driver(max_memory=1)
    enqueue()
    driver.run_once()
    assert not driver.is_finished

    driver.finish_all()
    driver.run_once()

    assert driver.is_finished


def test_a_child_whose_number_of_jobs_is_only_buffered_does_not_retire(make_driver):
    """They go back when no slot is free for them, and it would have run next to none."""
    driver = make_driver(max_jobs=50)
    driver.expect_short_jobs()
    enqueue_jobs(60)

    driver.run_until(lambda: len(driver.claims_in_flight) == 50)

    assert not driver.loop._recycling.is_retiring


def test_a_child_that_waits_for_receivers_at_its_end_shows_that_it_has_not_hung(make_driver):
    """Else it would be killed after half a minute, and what they have not been told yet would never be said."""
    driver = make_driver(burst=True)
    may_end = threading.Event()
    driver.loop._reporter._receivers._thread = threading.Thread(target=may_end.wait, daemon=True)

    running = InThread(driver.loop.run)
    interrupter = driver.loop._interrupter
    wait_until(lambda: interrupter.ident and not interrupter.is_alive(), "the end of the loop")
    loop_alive_at = driver.claim_table.vitals().loop_alive_at
    wait_until(lambda: driver.claim_table.vitals().loop_alive_at > loop_alive_at, "a sign of life")
    may_end.set()

    assert running.result() == 0
