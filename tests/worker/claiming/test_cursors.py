"""Where claims start, and that jobs before a cursor are still found: late commits, rollbacks and retries."""

import itertools
import random
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.utils import timezone

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Retried, Snoozed
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import scan
from django_pgqueue.models import Job
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.claiming.cursors import Cursors
from tests.support.database.rows import ago
from tests.support.helpers import PATIENCE_SECONDS, actor, make_due, sql, worker_session
from tests.support.jobs import INSERT_JOB_SQL, enqueue, enqueue_jobs, insert
from tests.support.workers.drivers import ClaimerDriver

pytestmark = pytest.mark.django_db(transaction=True)

OVERLAP_JOBS = cursors.OVERLAP_JOBS


@pytest.fixture(autouse=True)
def no_overlap(monkeypatch):
    """Start claims exactly at their cursors, so that only scans find earlier jobs."""
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 1)


@pytest.fixture
def with_overlap(monkeypatch, no_overlap):
    """Restore the normal overlap."""
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", OVERLAP_JOBS)


@pytest.fixture
def driver(no_overlap, clock):
    with worker_session() as session:
        yield ClaimerDriver(session, clock)


# ---- Where claims start


def test_a_claim_advances_each_cursor_to_its_last_job(driver):
    high, low = enqueue_jobs(3, priority=5), enqueue_jobs(3)

    driver.claim_all(4, wanted=4)

    def position(job_id):
        return Job.objects.get(pk=job_id).available_at.timestamp(), job_id

    assert driver.positions() == {
        ("default", 5): pytest.approx(position(high[2])),
        ("default", 0): pytest.approx(position(low[0])),
    }


def test_a_claim_finds_jobs_after_its_cursor_without_a_scan(driver, monkeypatch):
    enqueue_jobs(3)
    driver.claim_until_idle()
    driver.forbid_scans(monkeypatch)
    ids = enqueue_jobs(3)

    assert driver.claim(3) == ids


def test_an_empty_claim_does_not_move_the_cursors(driver):
    enqueue_jobs(3)
    driver.claim_all(3)
    before = driver.positions()

    driver.claim()

    assert driver.positions() == before


def test_a_cursor_is_never_in_the_future(driver, monkeypatch):
    """A future job must not hide jobs that are due now, not even until the next scan."""
    tomorrow = enqueue(run_after=timezone.now() + timedelta(days=1))
    driver.claim()
    today = enqueue()

    with monkeypatch.context() as patch:
        driver.forbid_scans(patch)
        assert driver.claim(1) == [today]
    make_due(tomorrow)
    assert driver.claim_all(1) == [tomorrow]


@pytest.mark.system
def test_ranges_of_equal_priority_are_served_from_the_earliest_cursor(driver):
    """A long backlog in one queue does not keep another waiting."""
    enqueue_jobs(6, queue_name="long")
    other = enqueue(queue_name="other")
    enqueue_jobs(6, queue_name="long")

    ids = driver.claim_all(13, wanted=1)

    assert abs(ids.index(other) - 6) <= 1


def test_the_range_that_has_waited_longest_comes_first_whatever_its_ids(driver):
    insert(queue_name="retried", available_at=ago(60))
    longest = insert(queue_name="waiting", available_at=ago(600))

    assert driver.claim(1) == [longest]


@pytest.mark.parametrize(
    "outcome",
    [lambda claim: Retried(claim, 0.0, ErrorRecord.plain(ValueError, "no")), lambda claim: Snoozed(claim, 0.0)],
    ids=["retried", "snoozed"],
)
def test_a_retried_or_snoozed_job_lands_after_the_cursor(driver, outcome, monkeypatch):
    """It goes behind the waiting jobs, so no scan is needed."""
    first = enqueue_jobs(3)[0]
    driver.claim_until_idle()
    driver.forbid_scans(monkeypatch)
    Job.objects.settle([outcome(Claim(first, 1))])

    assert driver.claim(1) == [first]


def test_a_job_that_becomes_due_right_after_a_scan_is_not_missed(clock):
    tracked = Cursors()
    tracked.clock.set(5_000.0)
    queue_range = scan.QueueRange("default", 0, first_available_at=5_000.001, first_id=1, due_in=0.001)
    locked = scan.QueueRange("default", 1, first_available_at=4_000.0, first_id=2, due_in=-1_000.0)
    tracked.learn(scan.ScanResult([queue_range, locked], 5_000.0), are_scans_expensive=False, forget_after=2.0)
    assert tracked.next_due_in() == pytest.approx(0.001)

    clock.now += 0.002

    assert tracked.next_due_in() == 0.0


# ---- Jobs just before a cursor


def test_a_late_commit_of_a_short_transaction_is_claimed_without_a_scan(with_overlap, driver, monkeypatch):
    monkeypatch.setattr(cursors, "SHORT_TRANSACTION_SECONDS", PATIENCE_SECONDS)
    enqueue_jobs(3)
    driver.claim_until_idle()
    with actor() as late:
        sql(late, "BEGIN")
        [(late_id,)] = sql(late, INSERT_JOB_SQL)
        later = enqueue_jobs(OVERLAP_JOBS - 1)
        assert sorted(driver.claim_all(len(later), wanted=50)) == later
        driver.claim_until_idle()
        driver.forbid_scans(monkeypatch)
        sql(late, "COMMIT")

    assert driver.claim(1) == [late_id]
    [cursor] = driver.cursors.known
    assert cursor.cursor_id == later[-1], "the cursor does not move back"


@pytest.mark.parametrize("processes", [1, 4])
@pytest.mark.parametrize("size", [1, 30, 500])
def test_the_overlap_is_bounded(with_overlap, processes, size):
    """It covers at most a second and OVERLAP_JOBS jobs, divided between the children, whatever the claim size."""
    tracked = Cursors(processes)
    tracked.rewind(scan.QueueRange("default", 0, 0.0, 0, 0.0))
    ids = itertools.count(1)

    def claim_jobs(count, available_at):
        for _ in range(count // size):
            jobs = [
                SimpleNamespace(queue_name="default", priority=0, available_at=available_at, id=next(ids))
                for _ in range(size)
            ]
            tracked.claimed(jobs, size)
        [queue_range] = tracked.ranges()
        return jobs[-1].id + 1 - queue_range.cursor_id

    assert claim_jobs(1_500, 10.0) == OVERLAP_JOBS // processes
    assert claim_jobs(size, 11.5) == min(size, OVERLAP_JOBS // processes)


# ---- Jobs that only a scan finds


def test_a_late_commit_of_a_long_transaction_is_found(driver):
    with actor() as late:
        sql(late, "BEGIN")
        sql(late, INSERT_JOB_SQL)
        later = enqueue_jobs(5)
        assert driver.claim_all(5) == later
        sql(late, "COMMIT")

    [job_id] = driver.claim_all(1)

    assert job_id < later[0]


def test_jobs_of_a_rolled_back_claim_are_found_again(driver):
    """They were locked when this worker passed them, so they reappear before its cursor."""
    ids = enqueue_jobs(5)
    with actor() as other:
        sql(other, "BEGIN")
        theirs = claiming.claim(other, claiming.due(scan.scan_queues(other)), "other/1", 2, 60)
        assert [job.id for job in theirs] == ids[:2]
        assert driver.claim_all(3) == ids[2:]
        sql(other, "ROLLBACK")

    assert driver.claim_all(2) == ids[:2]


def test_a_locked_job_rewinds_the_cursor_for_one_claim_only(driver):
    """A long-held lock also holds vacuum back, so every claim would read all the dead entries in between."""
    held, *others = enqueue_jobs(5)
    with actor() as holder:
        sql(holder, "BEGIN")
        sql(holder, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [held])
        assert driver.claim_all(4) == others
        above = driver.positions()
        for _ in range(5):
            driver.wait_until(driver.throttle.may_scan, "the next scan")
            assert driver.claim() == []
            assert driver.positions() == above
        [late] = enqueue_jobs(1)
        assert driver.claim_all(1) == [late]
        sql(holder, "ROLLBACK")

    assert driver.claim_all(1) == [held]
    assert driver.positions()["default", 0][1] == late, "and the cursor does not move back"


@pytest.mark.system
def test_nothing_is_missed_whatever_commits_late_or_is_rolled_back(monkeypatch, clock):
    """With random transactions, some of them long, each committed job is claimed exactly once."""
    rng = random.Random(20)
    monkeypatch.setattr(scanner, "MIN_BUSY_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 4)
    committed, claimed = [], []
    with actor() as a, actor() as b, actor() as c, worker_session() as session, worker_session() as other:
        mine, theirs = ClaimerDriver(session, clock), ClaimerDriver(other, clock)
        open_on = {}
        for step in range(400):
            connection = rng.choice([a, b, c])
            if connection in open_on:
                if rng.random() < 0.5:
                    continue
                ids = open_on.pop(connection)
                if rng.random() < 0.2:
                    sql(connection, "ROLLBACK")
                else:
                    sql(connection, "COMMIT")
                    committed += ids
            else:
                sql(connection, "BEGIN")
                open_on[connection] = [sql(connection, INSERT_JOB_SQL)[0][0] for _ in range(rng.randint(1, 3))]
            if rng.random() < 0.7:
                claimed += mine.claim(rng.randint(1, 4))
            if rng.random() < 0.3:
                theirs.claim_and_roll_back(3)
            if step % 100 == 50:
                mine.lookback_seconds = rng.choice([1.0, float("inf")])
        for connection, ids in open_on.items():
            sql(connection, "COMMIT")
            committed += ids
        mine.lookback_seconds = float("inf")
        claimed += mine.claim_all(len(committed) - len(claimed))

    assert sorted(claimed) == sorted(committed)
