"""When a child claims, when it scans first, and when it goes idle."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.utils import timezone

from django_pgqueue.db.limits.admission import Admitted
from django_pgqueue.models import Job
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.claiming.claimer import ExpressShare
from django_pgqueue.worker.claiming.scanner import Scanner
from tests.support.database.rows import ago
from tests.support.helpers import actor, sql, worker_session
from tests.support.jobs import INSERT_JOB_SQL, enqueue, enqueue_jobs, insert
from tests.support.workers.drivers import ClaimerDriver

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def driver(monkeypatch, clock):
    """A driver whose claims start exactly at their cursors, so that only scans find earlier jobs."""
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 1)
    with worker_session() as session:
        yield ClaimerDriver(session, clock)


@pytest.fixture
def claimer(driver):
    return driver.claimer


@pytest.fixture
def idle(driver):
    """A driver that knows its queue range, has found it empty, and may scan again."""
    enqueue()
    driver.claim_all(1)
    driver.claim_until_idle()
    driver.wait_until(driver.throttle.must_scan, "the end of all pauses")
    return driver


# ---- After being woken


def test_a_woken_claimer_claims_without_scanning(idle, monkeypatch):
    assert not idle.is_due
    idle.forbid_scans(monkeypatch)
    [job_id] = enqueue_jobs(1)

    idle.claimer.wake()

    assert idle.is_due
    assert idle.claim() == [job_id]


def test_claimed_jobs_start_before_the_next_scan(idle, monkeypatch, clock):
    idle.forbid_scans(monkeypatch)
    [job_id] = enqueue_jobs(1)
    idle.claimer.wake()
    before = clock.now

    assert idle.claim() == [job_id]
    assert idle.claimer.next_at >= before + scanner.MIN_IDLE_PAUSE_SECONDS, "the scan doesn't follow immediately"


def test_one_full_claim_is_followed_by_a_scan_and_two_by_another_claim(idle):
    """With one slot every claim is full, and usually nothing is left. A backlog, however, needs no scans."""
    claimer = idle.claimer
    ids = enqueue_jobs(5)
    claimer.wake()

    assert idle.claim(1) == ids[:1]
    assert idle.is_due
    assert claimer.will_scan
    assert idle.claim(1) == ids[1:2]
    assert idle.is_due
    assert not claimer.will_scan
    assert idle.claim(3) == ids[2:]


def test_the_claimer_goes_idle_when_the_scan_after_a_full_claim_finds_nothing(idle):
    claimer = idle.claimer
    [job_id] = enqueue_jobs(1)
    claimer.wake()
    assert idle.claim(1) == [job_id]
    assert claimer.has_backlog

    assert idle.claim(1) == []

    assert idle.is_idle
    assert not claimer.has_backlog


def test_throttled_scans_do_not_delay_claims(idle, clock):
    """After a full claim there may be more jobs, and claiming is cheaper than scanning for them."""
    ids = enqueue_jobs(2)
    for _ in range(2):  # The first pause is skipped.
        idle.throttle.add_cost(50.0)
    idle.claimer.wake()

    assert idle.claim(1) == ids[:1]
    assert idle.claimer.next_at < clock.now + 1
    assert not idle.claimer.will_scan
    assert idle.claim(1) == ids[1:]
    assert idle.is_due


def test_a_steady_stream_of_jobs_does_not_hide_a_late_commit(driver):
    """The claimer is woken repeatedly and finds a job each time, but never a full claim."""
    with actor() as late:
        sql(late, "BEGIN")
        [(late_id,)] = sql(late, INSERT_JOB_SQL)
        enqueue()
        driver.claim_all(1)
        sql(late, "COMMIT")

    def claims_late_one_beside_others():
        driver.wait_until(driver.throttle.must_scan, "the next mandatory scan")
        enqueue()
        driver.claimer.wake()
        return late_id in driver.claim()

    assert [claims_late_one_beside_others() for _ in range(2)].count(True) == 1


def test_a_busy_child_finds_new_ranges(driver):
    """A child whose claims are always full would otherwise never scan."""
    enqueue_jobs(5)
    driver.claim(1)
    enqueue_jobs(2_000)
    urgent = enqueue(queue_name="new", priority=100)

    def claims_it():
        assert Job.objects.filter(status="pending").count() > 5, "the backlog is used up"
        return urgent in driver.claim(1)

    driver.wait_until(claims_it, "the urgent job to be claimed before the backlog")


# ---- While idle


@pytest.mark.system
def test_a_requested_scan_claims_only_if_it_finds_a_job(idle):
    idle.claimer.request_scan()
    assert idle.is_due
    assert idle.claimer.will_scan
    assert idle.claim() == []
    assert idle.is_idle

    [job_id] = enqueue_jobs(1)
    idle.wait_until(idle.throttle.may_scan, "the next scan")
    idle.claimer.request_scan()

    assert idle.claim() == [job_id]


def test_a_due_job_does_not_hide_when_the_next_one_is_due(driver, claimer, clock):
    """The claimer scans once more before it goes idle."""
    due = enqueue()
    enqueue(run_after=timezone.now() + timedelta(seconds=50))

    assert driver.claim_all(1) == [due]
    driver.wait_until(lambda: driver.is_due and not driver.claim(), "the next scan")

    assert clock.now + 40 < claimer.next_at < clock.now + 50


def test_an_idle_claimer_wakes_for_the_earliest_of_several_retries(idle, clock):
    for seconds in (20, 10, 30):
        idle.claimer.expect_job(clock.now + seconds)

    assert idle.claimer.next_at == clock.now + 10


@pytest.mark.parametrize(("burst", "is_locked"), [(False, False), (True, False), (False, True)])
def test_a_child_leaves_polling_to_its_supervisor_except_in_a_burst_or_for_a_locked_job(clock, burst, is_locked):
    enqueue(run_after=None if is_locked else timezone.now() + timedelta(days=1))
    with worker_session() as session, actor() as holder:
        sql(holder, "BEGIN")
        sql(holder, "SELECT FROM django_pgqueue_job FOR UPDATE")
        driver = ClaimerDriver(session, clock, burst=burst, poll=1.0)

        assert driver.claim() == []

    assert (driver.claimer.next_at < clock.now + 2) == (burst or is_locked)


def test_a_locked_job_does_not_cause_a_busy_loop(idle, clock):
    """Every scan sees the job, and no claim gets it."""
    job_id = enqueue()
    with actor() as holder:
        sql(holder, "BEGIN")
        sql(holder, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job_id])
        idle.claimer.request_scan()

        assert idle.claim() == []

        assert idle.claimer.next_at > clock.now + 100
        assert not idle.is_idle, "a burst waits for it"


def test_a_due_slice_does_not_replace_the_scan_for_new_jobs(driver, monkeypatch):
    """After scanning only a slice of older entries, the child would neither go idle nor know about new jobs."""
    monkeypatch.setattr(scanner, "EXPENSIVE_SECONDS", -1.0)
    monkeypatch.setattr(Scanner, "_index_seconds", lambda self, connection, took: took)
    enqueue_jobs(1)
    driver.claim_all(1)
    driver.limit_lookback()
    driver.claim_until_idle()
    [job_id] = enqueue_jobs(1)
    driver.wait_until(driver.throttle.may_scan, "the next scan")
    driver.make_slice_due()

    driver.claimer.request_scan()

    assert driver.claim() == [job_id]


# ---- After a failure


@pytest.mark.system
def test_a_rolled_back_claim_is_repeated(idle):
    """Its empty result may have been caused by the failure."""
    idle.claim_and_roll_back(10)

    assert idle.is_due
    assert not idle.is_idle


def test_no_event_shortens_the_backoff_after_every_job_was_refused(claimer, clock):
    claimer.refused()
    claimer.delay(clock.now + 100)

    claimer.wake(), claimer.request_scan(), claimer.expect_job(0.0), claimer.start_over()

    assert claimer.is_isolating
    assert claimer.next_at > clock.now + 90


def test_a_claim_that_isolates_errors_takes_no_more_jobs_than_are_wanted(idle):
    ids = enqueue_jobs(3)

    idle.claimer.refused()

    assert idle.claim(2) == ids[:2]


# ---- Express jobs


def test_express_jobs_get_half_of_the_starts_until_none_is_left():
    share, started = ExpressShare(), ""
    share.claimed([], wanted=100)  # Earlier claims earn them no credit.
    share.expect()

    for wanted in (2, 1, 1, 1, 1, 1, 1):
        is_express = share.is_next and started.count("E") < 3
        jobs = [SimpleNamespace(is_express=is_express)] * wanted
        assert share.claimed(jobs, wanted) == ([] if is_express else jobs)
        started += ("E" if is_express else "-") * wanted

    assert (started, share.is_next) == ("EE--E---", False)


def test_admissions_do_not_postpone_the_scan_that_finds_a_higher_priority(driver, claimer, clock, monkeypatch):
    claim_seconds, record_claim = 0.01, Scanner.claimed

    def claimed(self, jobs, wanted, took):
        clock.now += claim_seconds
        record_claim(self, jobs, wanted, claim_seconds)

    def admit_and_claim(age):
        """An admitted job keeps its time, so it is usually before the cursor."""
        job_id = insert(available_at=(time := ago(age)))
        claimer.admitted([Admitted("default", 0, time.timestamp(), job_id, "order:7", is_express=False)])
        return job_id, driver.claim(1)

    monkeypatch.setattr(Scanner, "claimed", claimed)
    enqueue_jobs(5)
    driver.claim_all(3, wanted=1)
    admitted, claimed_ids = admit_and_claim(60)
    urgent = enqueue(priority=10)

    claims = round(2 * scanner.MIN_BUSY_PAUSE_SECONDS / claim_seconds)
    assert claimed_ids == [admitted]
    assert any(admit_and_claim(61 + number)[1] == [urgent] for number in range(claims))
