"""When a child runs admission checks and accepts offers, and which of the admitted jobs it claims."""

from math import inf

import psycopg
import pytest
from django.db import connection

from django_pgqueue.core.queues import Queues
from django_pgqueue.db.controls import paused_queues
from django_pgqueue.db.limits import admission, offers
from django_pgqueue.db.scan import ScanResult
from django_pgqueue.models import LaneCall, LaneFloor, LaneOffer
from django_pgqueue.worker.claiming import admission_checks
from django_pgqueue.worker.claiming.admission_checks import AdmissionChecker
from django_pgqueue.worker.claiming.cursors import DatabaseClock
from tests.support.database.rows import from_now
from tests.support.features.limits import ORDER
from tests.support.helpers import row, worker_session
from tests.support.jobs import enqueue, enqueue_in, enqueue_jobs

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def checker(clock):
    return AdmissionChecker(DatabaseClock(), Queues())


def settle(driver):
    for _ in range(5):
        driver.clock.now += 0.01
        driver.run_once()


def test_a_child_admits_the_job_of_another_queue_but_does_not_claim_it(make_driver):
    enqueue(group=ORDER)
    foreign = enqueue(group=ORDER, queue_name="email")
    driver = make_driver(queues=Queues(("default",)))
    driver.run_until(lambda: driver.claims_in_flight)

    driver.finish(1)
    settle(driver)

    assert row(foreign, "status") == ("pending",)


def test_an_idle_child_accepts_all_offers_except_to_a_paused_queue(make_driver):
    paused_queues.pause(connection, "default", "email", "ada")
    offers.make(connection, [("limit:a", "email", 0), ("limit:b", "default", 0), ("limit:c", "default", 0)])
    offers.expire(connection)

    settle(make_driver(concurrency=1))

    assert [offer.queue_name for offer in LaneOffer.objects.all()] == ["email"]


def test_an_idle_child_wakes_for_the_next_check(make_driver, clock):
    LaneCall.objects.create(lane=ORDER.name, due_at=from_now(300))
    driver = make_driver(poll=3_600.0)

    settle(driver)

    assert clock.now < driver.claimer.next_at <= clock.now + 300


def test_a_busy_group_gets_a_cursor(make_driver, monkeypatch):
    """Without one, each check would read the index entries of all its finished jobs."""
    monkeypatch.setattr(admission_checks, "CURSOR_INTERVAL_JOBS", 2)
    enqueue_in([ORDER] * 3)
    driver = make_driver()

    for _ in range(2):
        driver.run_until(lambda: driver.slots.has_waiting)
        driver.finish(1)

    assert LaneFloor.objects.filter(lane=ORDER.name).exists()


def test_an_offer_is_due_only_for_a_child_with_a_free_slot(checker):
    checker.learn(ScanResult([], clock=100.0, offered_at=90.0))

    assert (checker.is_due(wanted=0), checker.is_due(wanted=1)) == (False, True)


@pytest.mark.parametrize("found", ["check_due_at", "offered_at"])
def test_a_check_or_an_offer_keeps_a_burst_from_ending(checker, found):
    assert checker.is_idle

    checker.learn(ScanResult([], clock=100.0, **{found: 90.0}))

    assert not checker.is_idle


@pytest.mark.parametrize("found", [{}, {"check_due_at": 90.0}, {"offered_at": 90.0}], ids=str)
def test_a_scan_neither_hastens_nor_cancels_the_retry_of_failed_checks(checker, clock, found):
    for _ in range(2):
        checker.failed(OSError("no"), is_cause=True)

    checker.learn(ScanResult([], clock=100.0, **found))
    assert not checker.is_due(wanted=1)

    clock.now += 1
    assert checker.is_due(wanted=1)


def test_slow_scans_start_at_a_cursor_but_soon_look_for_late_commits(checker, clock, monkeypatch):
    starts = []

    def admit(connection, since, **options):
        starts.append(since)
        return admission.Admission(scan_seconds=1.0, backlog_since=100.0)

    monkeypatch.setattr(admission, "admit", admit)

    for seconds, is_full in ((0, True), (1, False), (admission_checks.MAX_PAUSE_SECONDS, True)):
        clock.now += seconds
        scan_start = checker.since
        checker.check(connection, wanted=0)

        assert (scan_start == -inf, starts[-1] == -inf) == (is_full, is_full)


@pytest.mark.parametrize(("second", "backs_off"), [(psycopg.errors.CheckViolation(), True), (OSError(), False)])
def test_checks_back_off_only_if_isolating_a_refused_row_does_not_help(checker, second, backs_off):
    for error in (psycopg.errors.CheckViolation(), second, second):
        checker.failed(error, is_cause=False)

    assert checker.is_due() != backs_off


def test_an_unusable_table_of_overrides_does_not_stop_claims(checker, clock, monkeypatch):
    def revoke(*arguments):
        raise psycopg.errors.LockNotAvailable

    monkeypatch.setattr(admission, "revoke_overridden", revoke)

    with worker_session() as session:
        checker.look_for_overrides(session)

    assert checker.look_for_overrides_at > clock.now


def test_the_next_job_of_an_order_skips_the_backlog(make_driver):
    first, second = enqueue_in([ORDER] * 2)
    driver = make_driver(concurrency=1)
    driver.run_until(lambda: driver.ids_in_flight == {first})
    backlog = enqueue_jobs(30)

    driver.finish(1)
    driver.run_until(lambda: row(second, "status") != ("blocked",))

    assert (row(second, "status"), row(backlog[-1], "status")) == (("running",), ("pending",))
