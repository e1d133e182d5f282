"""When a child claims, when it looks first, and when it rests."""

import time
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.models import Job
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.claiming import scanner as reach
from django_pgqueue.worker.claiming.scanner import Looks
from tests.support.drivers import ClaimerDriver
from tests.support.helpers import actor, enqueue, enqueue_jobs, sql, wait_until, worker_session

from .test_cursors import INSERT_SQL

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def driver(monkeypatch):
    """Its claims begin at their floors, so that what comes below is there for looks to find."""
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 1)
    with worker_session() as session:
        yield ClaimerDriver(session)


@pytest.fixture
def claimer(driver):
    return driver.claimer


@pytest.fixture
def resting(driver):
    """A claimer that knows its band, has seen that nothing is left, and may look again."""
    enqueue()
    driver.claim_all(1)
    driver.rest()
    wait_until(driver.pauses.must_look, "the end of all pauses")
    return driver


# ---- after a call


def test_a_claimer_that_is_called_claims_without_a_look(resting, monkeypatch):
    assert not resting.is_due
    resting.forbid_looks(monkeypatch)
    [job_id] = enqueue_jobs(1)

    resting.claimer.wake()

    assert resting.is_due
    assert resting.claim() == [job_id]


def test_what_was_claimed_is_not_kept_waiting_for_a_look(resting, monkeypatch):
    """It begins first, though more may be there."""
    resting.forbid_looks(monkeypatch)
    [job_id] = enqueue_jobs(1)
    resting.claimer.wake()
    before = time.monotonic()

    assert resting.claim() == [job_id]
    assert resting.claimer.next_at >= before + scanner.SHORTEST_IDLE_PAUSE_SECONDS, "nor for one at once after it"


def test_a_claim_that_was_filled_is_followed_by_a_look_and_a_second_one_by_a_third(resting):
    """With one slot all are filled, and most of the time nothing is left; a backlog needs no looks."""
    claimer = resting.claimer
    ids = enqueue_jobs(5)
    claimer.wake()

    assert resting.claim(1) == ids[:1]
    assert resting.is_due
    assert claimer.will_scan
    assert resting.claim(1) == ids[1:2]
    assert resting.is_due
    assert not claimer.will_scan
    assert resting.claim(3) == ids[2:]


def test_where_nothing_is_left_behind_a_filled_claim_the_look_is_all(resting):
    claimer = resting.claimer
    [job_id] = enqueue_jobs(1)
    claimer.wake()
    assert resting.claim(1) == [job_id]
    assert not claimer.idle_since

    assert resting.claim(1) == []

    assert resting.is_resting
    assert claimer.idle_since


def test_looks_that_are_dear_keep_no_claim_waiting(resting):
    """Where one was filled there may be more, and whether there is has its price."""
    ids = enqueue_jobs(2)
    resting.pauses.lengthen(50.0)
    resting.claimer.wake()

    assert resting.claim(1) == ids[:1]
    assert resting.claimer.next_at < time.monotonic() + 1
    assert not resting.claimer.will_scan
    assert resting.claim(1) == ids[1:]
    assert resting.is_due


def test_a_steady_stream_of_jobs_does_not_keep_a_child_from_looking_for_late_ones(driver):
    """Called again and again, it finds a job each time, and not all that it could take."""
    with actor() as late:
        sql(late, "BEGIN")
        [(late_id,)] = sql(late, INSERT_SQL)
        enqueue()
        driver.claim_all(1)
        sql(late, "COMMIT")

    def claims_late_one_beside_others():
        wait_until(driver.pauses.must_look, "the next look that cannot wait")
        enqueue()
        driver.claimer.wake()
        return late_id in driver.claim()

    assert [claims_late_one_beside_others() for _ in range(2)].count(True) == 1


def test_a_busy_child_finds_new_bands_too(driver):
    """One that always finds as many jobs as it asks for would never look otherwise."""
    enqueue_jobs(5)
    driver.claim(1)
    enqueue_jobs(2_000)
    urgent = enqueue(queue_name="new", priority=100)

    def claims_it():
        assert Job.objects.filter(status="pending").count() > 5, "the backlog is used up"
        return urgent in driver.claim(1)

    wait_until(claims_it, "the urgent job to be claimed before the backlog")


# ---- while it rests


def test_a_claimer_that_is_asked_for_a_look_claims_only_what_it_sees(resting):
    resting.claimer.request_scan()
    assert resting.is_due
    assert resting.claimer.will_scan
    assert resting.claim() == []
    assert resting.is_resting

    [job_id] = enqueue_jobs(1)
    wait_until(resting.pauses.may_look, "the next look")
    resting.claimer.request_scan()

    assert resting.claim() == [job_id]


def test_a_job_that_a_look_found_does_not_hide_when_the_next_one_is_due(driver, claimer):
    """What follows it is looked at before the child rests."""
    due = enqueue()
    enqueue(run_after=timezone.now() + timedelta(seconds=50))

    assert driver.claim_all(1) == [due]
    wait_until(lambda: driver.is_due and not driver.claim(), "the next look")

    assert time.monotonic() + 40 < claimer.next_at < time.monotonic() + 50


def test_a_job_that_someone_has_locked_does_not_keep_a_claimer_awake(resting):
    """It is seen by each look, and claimed by none."""
    job_id = enqueue()
    with actor() as holder:
        sql(holder, "BEGIN")
        sql(holder, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job_id])
        resting.claimer.request_scan()

        assert resting.claim() == []

        assert resting.claimer.next_at > time.monotonic() + 100
        assert not resting.is_resting, "a burst waits for it"


def test_a_look_at_new_jobs_is_made_whatever_lies_behind(driver, monkeypatch):
    """What looks do not reach has a look of its own, after which the child would neither rest nor know of new jobs."""
    monkeypatch.setattr(reach, "DEAR_SECONDS", 0.0)
    monkeypatch.setattr(Looks, "_walking_seconds", lambda self, connection, took: took)
    enqueue_jobs(1)
    driver.claim_all(1)
    driver.limit_reach()
    driver.rest()
    [job_id] = enqueue_jobs(1)
    wait_until(driver.pauses.may_look, "the next look")
    driver.look_behind_next()

    driver.claimer.request_scan()

    assert driver.claim() == [job_id]


# ---- when something fails


def test_what_a_claim_has_shown_is_forgotten_when_it_is_rolled_back(resting):
    """It has shown that there are no jobs, and perhaps the failure is why."""
    resting.claim_and_roll_back(10)

    assert resting.is_due
    assert not resting.is_resting


def test_nobody_shortens_the_pause_after_a_claim_of_which_every_job_was_refused(claimer):
    claimer.refused()
    claimer.postpone(time.monotonic() + 100)

    claimer.wake(), claimer.request_scan(), claimer.expect_job(0.0), claimer.failed()

    assert claimer.is_careful
    assert claimer.next_at > time.monotonic() + 90
