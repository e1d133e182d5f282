"""What a child's scans find, how often they run, and how far back they read."""

import random
import time
from math import inf

import psycopg
import pytest

from django_pgqueue.core.queues import Queues
from django_pgqueue.db import scan
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.claiming.scanner import Lookback, Scanner, ScanThrottle
from tests.support.database.rows import HOUR, ago
from tests.support.helpers import actor, run_sql, sql, worker_session
from tests.support.jobs import enqueue, enqueue_jobs, insert
from tests.support.workers.drivers import ClaimerDriver

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def session():
    with worker_session() as session:
        yield session


@pytest.fixture
def driver(session, monkeypatch, clock):
    """A driver whose claims start exactly at their cursors, so that only scans find earlier jobs."""
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 1)
    return ClaimerDriver(session, clock)


@pytest.fixture
def expensive(monkeypatch):
    """Make every scan count as expensive, as with a million dead index entries."""
    monkeypatch.setattr(scanner, "EXPENSIVE_SECONDS", -1.0)
    monkeypatch.setattr(Scanner, "_index_seconds", lambda self, connection, took: took)


# ---- Throttling


def test_the_pause_after_a_scan_is_proportional_to_its_cost(clock, monkeypatch):
    """
    The pause is 20 times (idle) or 100 times (busy) the duration beyond 2 ms, times the number of children.

    A single slow scan is ignored, and the cost is capped: otherwise twenty children would miss new ranges for minutes.
    """
    monkeypatch.setattr(scanner, "MAX_SKIPPED_SECONDS", 0.0)

    def pauses_after(*durations, processes):
        throttle = ScanThrottle(processes)
        for seconds in durations:
            clock.now += seconds
            throttle.record_scan(seconds)
        return pytest.approx((throttle._may_scan_at - clock.now, throttle._must_scan_at - clock.now))

    assert pauses_after(0.102, 0.302, processes=1) == (2.0, 10.0)
    assert pauses_after(0.302, 0.102, processes=3) == (6.0, 30.0)
    assert pauses_after(50.0, 50.0, processes=1) == (5.0, 25.0)
    for durations in ((50.0,), (50.0, 0.002), (0.000_001, 50.0)):
        assert pauses_after(*durations, processes=1) == (0.004, 0.1)
        assert pauses_after(*durations, processes=3) == (0.012, 0.3)


def test_a_few_slow_scans_cause_no_pause_but_lasting_ones_take_a_twentieth_of_the_time(clock):
    """After two scans of 80 ms on a busy machine, a job in a new range would otherwise wait for 1.6 seconds."""
    throttle = ScanThrottle()

    def scan_and_pause():
        clock.now += 0.082
        throttle.record_scan(0.082)
        ended, clock.now = clock.now, throttle.later_at
        return clock.now - ended

    for _ in range(2):
        pauses = [scan_and_pause() for _ in range(20)]
        clock.now += scanner.MAX_SKIPPED_SECONDS

        assert pauses[:3] == pytest.approx([0.004] * 3)
        assert pauses[5:] == pytest.approx([1.6 - 0.082] * 15)


def test_a_range_stays_known_while_claims_take_its_jobs_before_scans_see_them(driver, clock):
    enqueue()
    driver.claim_all(1)

    for _ in range(3):
        clock.now += scanner.FORGET_SECONDS * 0.7
        driver.claim_until_idle()
        assert list(driver.positions()) == [("default", 0)]
        job_id = enqueue()
        driver.claimer.wake()
        assert driver.claim() == [job_id]


def test_the_claim_after_a_rewind_counts_as_scan_cost(clock, monkeypatch):
    monkeypatch.setattr(scanner, "MAX_SKIPPED_SECONDS", 0.0)
    subject = Scanner(Queues())
    subject.cursors.clock.set(time.time())
    subject.cursors.rewind(scan.QueueRange("default", 0, time.time(), 5, 0.0))
    subject.claimed([], 10, took=50.0)
    assert subject.throttle.may_scan()
    subject.cursors.rewind(scan.QueueRange("default", 0, time.time() - 60, 3, -60.0))

    subject.claimed([], 10, took=50.0)

    assert subject.throttle.later_at > clock.now + 4


def test_a_failed_scan_causes_no_pause(session):
    """It found nothing and must be repeated."""
    subject = Scanner(Queues())
    with actor() as other:
        sql(other, "BEGIN")
        sql(other, "LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        session.connection.execute("SET lock_timeout = '50ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            subject.scan(session.connection)

    assert subject.throttle.may_scan()


def test_a_scan_starts_a_pause(driver):
    driver.scan()

    assert not driver.throttle.may_scan()


# ---- The lookback window


@pytest.mark.system
def test_expensive_scans_shrink_the_window_and_older_jobs_are_still_found(driver, expensive):
    enqueue_jobs(5)
    driver.claim_all(5)
    driver.limit_lookback()
    old = enqueue()
    run_sql("UPDATE django_pgqueue_job SET available_at = now() - interval '1 hour' WHERE id = %s", [old])
    driver.cursors.oldest = time.time() - 7200
    assert driver.claim() == []

    assert driver.claim_all(1) == [old]


@pytest.mark.parametrize("burst", [False, True])
def test_only_a_burst_scans_beyond_the_window(session, clock, expensive, monkeypatch, burst):
    """It would exit before the slice with the job is due."""
    monkeypatch.setattr(Lookback, "is_slice_due", lambda self: False)
    driver = ClaimerDriver(session, clock, burst=burst)
    enqueue()
    driver.claim_all(1)
    driver.claim_until_idle()
    driver.lookback_seconds = 1.0
    old = insert(available_at=ago(HOUR))
    clock.now += 1

    assert driver.claim() == ([old] if burst else [])


def test_a_job_released_into_a_backlog_is_found_when_that_ends(driver, expensive, clock, monkeypatch):
    monkeypatch.setattr(Lookback, "is_slice_due", lambda self: False)
    enqueue()
    driver.claim_all(1, wanted=1)
    driver.lookback_seconds = 1.0
    released = insert(available_at=ago(60))
    clock.now += 1

    assert driver.claim() + driver.claim() == [released]


@pytest.mark.parametrize("new_jobs", [0, 1, 2], ids=["empty", "short", "full"])
def test_a_job_in_an_older_slice_is_claimed_at_once_after_any_claim(driver, expensive, clock, new_jobs):
    enqueue()
    driver.claim_all(1)
    driver.limit_lookback()
    old = insert(available_at=ago(HOUR))
    new = [enqueue() for _ in range(new_jobs)]
    driver.cursors.oldest = inf  # One slice covers everything.
    clock.now += 1
    driver.claimer.wake()

    assert driver.claim(2) == new
    assert driver.is_due
    assert driver.claim(2) == [old]


def test_the_window_shrinks_after_two_slow_scans_and_recovers_when_they_have_long_been_fast(clock):
    lookback, slow, fair, fast = Lookback(), 0.1, 0.006, 0.001

    def windows_after(*durations):
        return [lookback.record_scan(seconds, age_of_oldest=50) or lookback.seconds for seconds in durations]

    assert windows_after(slow, fast, slow, slow, slow, fast) == [inf, inf, inf, 1, 1, 1]
    clock.now += scanner.GROW_AGAIN_SECONDS + 1
    assert windows_after(fair, fast, fast, slow, slow) == [1, 4, 16, 16, 4]
    clock.now += scanner.GROW_AGAIN_SECONDS + 1
    assert windows_after(fast, fast) == [16, inf]


@pytest.mark.parametrize(("took", "pause"), [(0.0, 0.1), (0.2, 10.0)])
def test_slices_are_scanned_only_while_the_window_is_limited_and_with_pauses(clock, took, pause):
    lookback = Lookback()
    assert not lookback.is_slice_due()
    lookback.seconds = 1.0

    lookback.record_slice(-inf, took, took)

    clock.now += 0.9 * pause
    assert not lookback.is_slice_due()
    clock.now += 0.2 * pause
    assert lookback.is_slice_due()


def test_older_entries_are_scanned_in_slices_from_new_to_old(clock, monkeypatch):
    slices = []

    def scan_queues(connection, windows, *others, **options):
        slices.extend((part.since, part.until) for part in windows)
        return scan.ScanResult([scan.QueueRange("q", 0, clock.now + 60, 1, 60.0)], clock.now)

    monkeypatch.setattr(scanner, "scan_windows", scan_queues)
    subject = Scanner(Queues())
    subject.scan(None)
    subject.cursors.oldest = clock.now - 600
    subject._lookback.seconds = 1.0
    slices.clear()

    for _ in range(20):
        clock.now += 0.2
        subject.scan_older(None)
    one_pass = slices[: [since for since, _ in slices].index(float("-inf")) + 1]

    assert len(one_pass) > 2
    assert [until for _, until in one_pass[1:]] == [since for since, _ in one_pass[:-1]], "the slices leave no gaps"
    assert slices[len(one_pass)][1] > one_pass[0][1], "the next pass starts at the newest slice"


@pytest.mark.parametrize("entry_seconds", [0.0, 0.001])
def test_fixed_overhead_does_not_shrink_the_window(clock, monkeypatch, entry_seconds):
    """
    Otherwise 60 ms of network latency would shrink the window and the slices until late commits are never found.

    *entry_seconds* is the cost of reading one second's worth of dead entries. There is an hour's worth.
    """
    since = []

    def scan_queues(connection, windows, *others, **options):
        for part in windows:
            since.append(part.since)
            seconds = min(part.until, clock.now) - max(part.since, clock.now - 3_600)
            clock.now += max(seconds, 0.0) * entry_seconds
        clock.now += 0.06
        return scan.ScanResult([scan.QueueRange("q", 0, clock.now + 60, 1, 60.0)], clock.now)

    monkeypatch.setattr(scanner, "scan_windows", scan_queues)
    subject = Scanner(Queues())
    subject.cursors.oldest = clock.now - 3_600
    for _ in range(200):
        clock.now += 5
        subject.scan(None)
        subject.scan_older(None)

    assert subject._lookback.is_limited == (entry_seconds > 0)
    assert since.count(float("-inf")) > 1, "the whole range was scanned repeatedly"


def test_the_cursor_of_an_empty_range_follows_the_clock_while_scans_are_expensive(driver, expensive):
    """The dead entries that other workers leave are read once, not by every claim."""
    enqueue_jobs(3)
    driver.claim_all(3)
    run_sql("UPDATE django_pgqueue_job SET available_at = now() - interval '1 hour'")
    driver.cursors.rewind(scan.QueueRange("default", 0, 0.0, 0, 0.0))
    driver.wait_until(driver.throttle.may_scan, "the next scan")

    driver.claim()

    assert time.time() - driver.positions()["default", 0][0] < 60


# ---- Queue ranges


def test_ranges_that_stay_empty_are_dropped(driver, monkeypatch):
    """Claims visit every known range, and a project may have a queue per customer."""
    monkeypatch.setattr(scanner, "FORGET_SECONDS", 0.0)
    for number in range(20):
        enqueue(queue_name=f"customer {number}")
    driver.claim_all(20)

    driver.wait_until(lambda: not driver.claim() and not driver.positions(), "the ranges to be dropped")
    job_id = enqueue(queue_name="customer 3")
    assert driver.claim_all(1) == [job_id]


@pytest.mark.parametrize(
    ("queues", "served"),
    [
        (Queues(), {"a", "b", "c", "d"}),
        (Queues(named=("b", "d", "x")), {"b", "d"}),
        (Queues(excluded=("a", "c")), {"b", "d"}),
        (Queues(named=("a", "b"), excluded=("a",)), {"b"}),
        (Queues(excluded=("d", "e")), {"a", "b", "c"}),
    ],
)
def test_a_scan_finds_all_ranges_of_served_queues_whichever_are_known(session, queues, served):
    wanted = {(name, priority) for name in "abcd" for priority in (-100, 0, 7, 100) if name in served}
    for name in "abcd":
        for priority in (-100, 0, 7, 100):
            enqueue(queue_name=name, priority=priority)
    places = sorted(wanted)

    for seed in range(30):
        subject = Scanner(queues)
        known = random.Random(seed).sample(places, seed % (len(places) + 1))
        for name, priority in known:
            subject.cursors.rewind(scan.QueueRange(name, priority, 0.0, 0, 0.0))

        assert subject.scan(session.connection)
        assert {(queue_range.queue_name, queue_range.priority) for queue_range in subject.cursors.ranges()} == wanted


def test_gaps_between_queue_names_use_the_database_collation(session):
    """The database may sort names differently from Python."""
    names = ["a", "B", "c", "Z", "ä", "-", "_x", "Ab", "aC"]
    for name in names:
        enqueue(queue_name=name)

    for seed in range(20):
        known = [scan.ScanWindow(name, 0) for name in random.Random(seed).sample(names, seed % len(names))]
        found = scan.scan_windows(session.connection, known).ranges
        assert sorted(queue_range.queue_name for queue_range in found) == sorted(names)


def test_an_older_job_is_found_while_every_claim_is_short(driver, expensive):
    enqueue_jobs(5)
    driver.claim_all(5)
    driver.limit_lookback()
    old = enqueue()
    run_sql("UPDATE django_pgqueue_job SET available_at = now() - interval '1 hour' WHERE id = %s", [old])
    driver.cursors.oldest = time.time() - 7200

    claimed = []
    for _ in range(40):
        enqueue()
        driver.make_slice_due()
        driver.claimer.wake()
        claimed += driver.claim()

    assert old in claimed
