"""What a child's looks find, how often it looks, and how far back."""

import random
import time
from types import SimpleNamespace

import psycopg
import pytest

from django_pgqueue.core.queues import Queues
from django_pgqueue.db import scan as scan
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.claiming import scanner as looks
from django_pgqueue.worker.claiming import scanner as reach
from django_pgqueue.worker.claiming.scanner import LookPauses, Looks
from tests.support.drivers import ClaimerDriver
from tests.support.helpers import actor, enqueue, enqueue_jobs, here, sql, wait_until, worker_session

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def session():
    with worker_session() as session:
        yield session


@pytest.fixture
def driver(session, monkeypatch):
    """Claims begin at their floors, so that what comes below is there for looks to find."""
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 1)
    return ClaimerDriver(session)


@pytest.fixture
def clock(monkeypatch):
    """The monotonic clock of all that decides about looks; it stands still."""
    clock = SimpleNamespace(now=1e6, monotonic=lambda: clock.now)
    for module in (cursors, looks, scanner, reach):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def dear(monkeypatch):
    """Let every look take longer than is good, as with a million dead entries."""
    monkeypatch.setattr(reach, "DEAR_SECONDS", 0.0)
    monkeypatch.setattr(Looks, "_walking_seconds", lambda self, connection, took: took)


# ---- how often


def test_a_look_is_paid_for_with_a_pause(clock):
    """
    Idle twenty times as long as it took beyond 2 ms, busy a hundred; as many times longer as children look.

    Not one that is slow by accident, and none for ever: with twenty children it would be minutes without a new band.
    """

    def pauses_after(*looks, share):
        look_pauses = LookPauses(share)
        for seconds in looks:
            clock.now += seconds
            look_pauses.looked(seconds)
        return pytest.approx((look_pauses._may_look_at - clock.now, look_pauses._must_look_at - clock.now))

    assert pauses_after(0.102, 0.302, share=1) == (2.0, 10.0)
    assert pauses_after(0.302, 0.102, share=3) == (6.0, 30.0)
    assert pauses_after(50.0, 50.0, share=1) == (5.0, 25.0)
    for looks_made in ((50.0,), (50.0, 0.002), (0.000_001, 50.0)):
        assert pauses_after(*looks_made, share=1) == (0.004, 0.1)
        assert pauses_after(*looks_made, share=3) == (0.012, 0.3)


def test_what_a_look_lets_a_claim_walk_over_is_paid_for_like_the_look():
    looks = Looks(Queues())
    looks.floors.clock.set(time.time())
    looks.floors.lower(scan.QueueRange("default", 0, time.time(), 5, 0.0))
    looks.claimed([], 10, took=50.0)
    assert looks.pauses.may_look()
    looks.floors.lower(scan.QueueRange("default", 0, time.time() - 60, 3, -60.0))

    looks.claimed([], 10, took=50.0)

    assert looks.pauses.later_at > time.monotonic() + 4


def test_a_look_that_fails_is_not_paid_for(session):
    """It has shown nothing, and is made again."""
    looks = Looks(Queues())
    with actor() as other:
        sql(other, "BEGIN")
        sql(other, "LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        session.connection.execute("SET lock_timeout = '50ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            looks.scan(session.connection)

    assert looks.pauses.may_look()


# ---- how far back


def test_once_looks_are_dear_they_reach_back_a_second_and_the_rest_is_looked_at_behind_them(driver, dear):
    """What is older than the reach is found all the same, a piece at a time."""
    enqueue_jobs(5)
    driver.claim_all(5)
    driver.limit_reach()
    old = enqueue()
    here("UPDATE django_pgqueue_job SET available_at = now() - interval '1 hour' WHERE id = %s", [old])
    driver.floors.oldest = time.time() - 7200
    assert driver.claim() == []

    assert driver.claim_all(1) == [old]


def test_what_is_behind_the_reach_is_looked_at_in_pieces_from_new_to_old(clock, monkeypatch):
    pieces = []

    def scan_queues(connection, parts, *others, **options):
        pieces.extend((part.since, part.until) for part in parts)
        return scan.ScanResult([scan.QueueRange("q", 0, clock.now + 60, 1, 60.0)], clock.now)

    monkeypatch.setattr(looks, "scan_windows", scan_queues)
    child_looks = Looks(Queues())
    child_looks.scan(None)
    child_looks.floors.oldest = clock.now - 600
    child_looks._lookback.seconds = 1.0
    pieces.clear()

    for _ in range(20):
        clock.now += 0.2
        child_looks.look_behind(None)
    one_pass = pieces[: [since for since, _ in pieces].index(float("-inf")) + 1]

    assert len(one_pass) > 2
    assert [until for _, until in one_pass[1:]] == [since for since, _ in one_pass[:-1]], "nothing is left out"
    assert pieces[len(one_pass)][1] > one_pass[0][1], "and again from the newest"


@pytest.mark.parametrize("entry_seconds", [0.0, 0.001])
def test_what_a_look_takes_in_any_case_does_not_shorten_its_reach(clock, monkeypatch, entry_seconds):
    """
    With a database 60 ms away looks would reach a second back, and those behind them less and less far.

    What commits later than that would never be met while others come. *entry_seconds* is the price of a second's
    dead entries, an hour of which is there.
    """
    since = []

    def scan_queues(connection, parts, *others, **options):
        for part in parts:
            since.append(part.since)
            seconds = min(part.until, clock.now) - max(part.since, clock.now - 3_600)
            clock.now += max(seconds, 0.0) * entry_seconds
        clock.now += 0.06
        return scan.ScanResult([scan.QueueRange("q", 0, clock.now + 60, 1, 60.0)], clock.now)

    monkeypatch.setattr(looks, "scan_windows", scan_queues)
    child_looks = Looks(Queues())
    child_looks.floors.oldest = clock.now - 3_600
    for _ in range(200):
        clock.now += 5
        child_looks.scan(None)
        child_looks.look_behind(None)

    assert child_looks._lookback.is_limited == (entry_seconds > 0)
    assert since.count(float("-inf")) > 1, "everything was looked at, again and again"


def test_an_empty_band_s_floor_follows_the_clock_when_others_empty_it(driver, dear):
    """The entries that they leave are walked once, not at each claim."""
    enqueue_jobs(3)
    driver.claim_all(3)
    here("UPDATE django_pgqueue_job SET available_at = now() - interval '1 hour'")
    driver.floors.lower(scan.QueueRange("default", 0, 0.0, 0, 0.0))
    wait_until(driver.pauses.may_look, "the next look")

    driver.claim()

    assert time.time() - driver.positions()["default", 0][0] < 60


# ---- which bands


def test_bands_that_stay_empty_are_forgotten(driver, monkeypatch):
    """Claims visit every band, and names of queues may be as many as customers."""
    monkeypatch.setattr(reach, "DEAR_SECONDS", 1e9)  # however busy this machine is
    monkeypatch.setattr(looks, "FORGET_SECONDS", 0.0)
    for number in range(20):
        enqueue(queue_name=f"customer {number}")
    driver.claim_all(20)

    wait_until(lambda: not driver.claim() and not driver.positions(), "the bands to be forgotten")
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
def test_a_look_finds_the_bands_of_the_queues_that_are_served_whatever_is_known(session, queues, served):
    wanted = {(name, priority) for name in "abcd" for priority in (-100, 0, 7, 100) if name in served}
    for name in "abcd":
        for priority in (-100, 0, 7, 100):
            enqueue(queue_name=name, priority=priority)
    places = sorted(wanted)

    for seed in range(30):
        child_looks = Looks(queues)
        known = random.Random(seed).sample(places, seed % (len(places) + 1))
        for name, priority in known:
            child_looks.floors.lower(scan.QueueRange(name, priority, 0.0, 0, 0.0))

        assert child_looks.scan(session.connection)
        assert {(queue_range.queue_name, queue_range.priority) for queue_range in child_looks.floors.ranges()} == wanted


def test_the_order_of_queue_names_is_the_database_s(session):
    """In a collation that is not Python's, a gap between two names is another."""
    names = ["a", "B", "c", "Z", "ä", "-", "_x", "Ab", "aC"]
    for name in names:
        enqueue(queue_name=name)

    for seed in range(20):
        known = [scan.ScanWindow(name, 0) for name in random.Random(seed).sample(names, seed % len(names))]
        found = scan.scan_windows(session.connection, known).ranges
        assert sorted(queue_range.queue_name for queue_range in found) == sorted(names)
