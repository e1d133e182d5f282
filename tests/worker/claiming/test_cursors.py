"""Where a child begins to look for jobs, and that nothing is missed below: what commits late, comes back, is new."""

import itertools
import random
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.utils import timezone

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Retried, Snoozed
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import scan as scan
from django_pgqueue.models import Job
from django_pgqueue.worker.claiming import cursors as floors_module
from django_pgqueue.worker.claiming import scanner
from django_pgqueue.worker.claiming import scanner as reach
from django_pgqueue.worker.claiming.cursors import Floors
from tests.support.drivers import ClaimerDriver
from tests.support.helpers import (
    PATIENCE_SECONDS,
    actor,
    enqueue,
    enqueue_jobs,
    make_due,
    sql,
    wait_until,
    worker_session,
)

pytestmark = pytest.mark.django_db(transaction=True)

OVERLAP_JOBS = floors_module.OVERLAP_JOBS


@pytest.fixture(autouse=True)
def at_the_floor(monkeypatch):
    """Let claims begin at their floors, so that what comes below is there for looks to find."""
    monkeypatch.setattr(floors_module, "OVERLAP_JOBS", 1)


@pytest.fixture
def below_the_floor(monkeypatch, at_the_floor):
    """Let claims begin where they do."""
    monkeypatch.setattr(floors_module, "OVERLAP_JOBS", OVERLAP_JOBS)


@pytest.fixture
def driver(at_the_floor):
    with worker_session() as session:
        yield ClaimerDriver(session)


@pytest.fixture
def cheap(monkeypatch):
    """Let no look take too long, however busy this machine is."""
    monkeypatch.setattr(reach, "DEAR_SECONDS", 1e9)


# ---- where claims begin


def test_a_claim_raises_the_floor_of_each_band_to_the_last_job_it_took(driver):
    high, low = enqueue_jobs(3, priority=5), enqueue_jobs(3)

    driver.claim_all(4, wanted=4)

    def position(job_id):
        return Job.objects.get(pk=job_id).available_at.timestamp(), job_id

    assert driver.positions() == {
        ("default", 5): pytest.approx(position(high[2])),
        ("default", 0): pytest.approx(position(low[0])),
    }


def test_a_claim_at_its_floor_finds_what_comes_later_without_looking(driver, monkeypatch):
    """The walk over what has ended is spared, not the jobs behind it."""
    enqueue_jobs(3)
    driver.rest()
    driver.forbid_looks(monkeypatch)
    ids = enqueue_jobs(3)

    assert driver.claim(3) == ids


def test_a_claim_that_finds_nothing_leaves_the_floors_where_they_are(driver, cheap):
    enqueue_jobs(3)
    driver.claim_all(3)
    before = driver.positions()

    driver.claim()

    assert driver.positions() == before


def test_a_floor_is_never_in_the_future(driver, monkeypatch):
    """A job of next year must not hide those of today, not even until the next look."""
    tomorrow = enqueue(run_after=timezone.now() + timedelta(days=1))
    driver.claim()
    today = enqueue()

    with monkeypatch.context() as patch:
        driver.forbid_looks(patch)
        assert driver.claim(1) == [today]
    make_due(tomorrow)
    assert driver.claim_all(1) == [tomorrow]


def test_the_bands_of_one_priority_are_served_from_the_lowest_floor(driver):
    """A long backlog in one queue does not keep another waiting."""
    enqueue_jobs(6, queue_name="long")
    other = enqueue(queue_name="other")
    enqueue_jobs(6, queue_name="long")

    ids = driver.claim_all(13, wanted=1)

    assert abs(ids.index(other) - 6) <= 1


@pytest.mark.parametrize(
    "ending",
    [lambda claim: Retried(claim, 0.0, ErrorRecord.plain(ValueError, "no")), lambda claim: Snoozed(claim, 0.0)],
    ids=["retried", "snoozed"],
)
def test_what_becomes_pending_again_lands_above_the_floor(driver, ending, monkeypatch):
    """It is put behind those that wait, and needs no look."""
    first = enqueue_jobs(3)[0]
    driver.rest()
    driver.forbid_looks(monkeypatch)
    Job.objects.settle([ending(Claim(first, 1))])

    assert driver.claim(1) == [first]


def test_a_job_that_becomes_due_right_after_the_look_that_saw_it_is_not_slept_over(monkeypatch):
    clock = SimpleNamespace(now=1_000.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(floors_module, "time", clock)
    floors = Floors()
    floors.clock.set(5_000.0)
    queue_range = scan.QueueRange("default", 0, first_available_at=5_000.001, first_id=1, due_in=0.001)
    locked = scan.QueueRange("default", 1, first_available_at=4_000.0, first_id=2, due_in=-1_000.0)
    floors.learn(scan.ScanResult([queue_range, locked], 5_000.0), are_entries_dear=False, forget_after=2.0)
    assert floors.next_due_in() == pytest.approx(0.001)

    clock.now += 0.002

    assert floors.next_due_in() == 0.0


# ---- what comes close below a floor


def test_a_job_that_commits_behind_later_ones_is_claimed_without_a_look(below_the_floor, driver, monkeypatch):
    """Its transaction is short."""
    monkeypatch.setattr(floors_module, "SHORT_TRANSACTION_SECONDS", PATIENCE_SECONDS)
    enqueue_jobs(3)
    driver.rest()
    with actor() as late:
        sql(late, "BEGIN")
        [(late_id,)] = sql(late, INSERT_SQL)
        later = enqueue_jobs(OVERLAP_JOBS - 1)
        assert sorted(driver.claim_all(len(later), wanted=50)) == later
        driver.rest()
        driver.forbid_looks(monkeypatch)
        sql(late, "COMMIT")

    assert driver.claim(1) == [late_id]
    [floor] = driver.floors.known
    assert floor.cursor_id == later[-1], "the floor does not fall behind"


@pytest.mark.parametrize("share", [1, 4])
@pytest.mark.parametrize("size", [1, 30, 500])
def test_a_claim_walks_over_a_limited_number_of_ended_jobs(below_the_floor, share, size):
    """Of a second and of its child's own, whatever the size of its claims; children of a worker share them."""
    floors = Floors(share)
    floors.lower(scan.QueueRange("default", 0, 0.0, 0, 0.0))
    ids = itertools.count(1)

    def claim_jobs(count, available_at):
        for _ in range(count // size):
            jobs = [
                SimpleNamespace(queue_name="default", priority=0, available_at=available_at, id=next(ids))
                for _ in range(size)
            ]
            floors.claimed(jobs, size)
        [queue_range] = floors.ranges()
        return jobs[-1].id + 1 - queue_range.cursor_id

    assert claim_jobs(1_500, 10.0) == OVERLAP_JOBS // share
    assert claim_jobs(size, 11.5) == min(size, OVERLAP_JOBS // share)


# ---- what comes below, and looks find


def test_a_job_whose_transaction_was_open_while_later_ones_were_claimed_is_found(driver):
    with actor() as late:
        sql(late, "BEGIN")
        sql(late, INSERT_SQL)
        later = enqueue_jobs(5)
        assert driver.claim_all(5) == later
        sql(late, "COMMIT")

    [job_id] = driver.claim_all(1)

    assert job_id < later[0]


def test_a_claim_that_was_rolled_back_beside_the_floor_is_found_again(driver):
    """What another worker held when this one passed comes back below its floor."""
    ids = enqueue_jobs(5)
    with actor() as other:
        sql(other, "BEGIN")
        theirs = claiming.claim(other, claiming.due(scan.scan_queues(other)), "other/1", 2, 60)
        assert [job.id for job in theirs] == ids[:2]
        assert driver.claim_all(3) == ids[2:]
        sql(other, "ROLLBACK")

    assert driver.claim_all(2) == ids[:2]


def test_a_job_that_someone_holds_below_the_floor_lets_no_claim_begin_there_but_the_one_after_a_look(driver, cheap):
    """Somebody who holds it for long keeps vacuum from working, too, and all between would be walked each time."""
    held, *others = enqueue_jobs(5)
    with actor() as holder:
        sql(holder, "BEGIN")
        sql(holder, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [held])
        assert driver.claim_all(4) == others
        above = driver.positions()
        for _ in range(5):
            wait_until(driver.pauses.may_look, "the next look")
            assert driver.claim() == []
            assert driver.positions() == above
        [late] = enqueue_jobs(1)
        assert driver.claim_all(1) == [late]
        sql(holder, "ROLLBACK")

    assert driver.claim_all(1) == [held]
    assert driver.positions()["default", 0][1] == late, "and the floor does not fall behind"


def test_nothing_is_missed_whatever_commits_late_or_is_rolled_back(monkeypatch):
    """Random transactions, some of which take long; each committed job is claimed, once."""
    dice = random.Random(20)
    monkeypatch.setattr(scanner, "SHORTEST_BUSY_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(reach, "SHORTEST_BUSY_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(floors_module, "OVERLAP_JOBS", 4)
    committed, claimed = [], []
    with actor() as a, actor() as b, actor() as c, worker_session() as session, worker_session() as other:
        mine, theirs = ClaimerDriver(session), ClaimerDriver(other)
        open_on = {}
        for step in range(400):
            connection = dice.choice([a, b, c])
            if connection in open_on:
                if dice.random() < 0.5:
                    continue
                ids = open_on.pop(connection)
                if dice.random() < 0.2:
                    sql(connection, "ROLLBACK")
                else:
                    sql(connection, "COMMIT")
                    committed += ids
            else:
                sql(connection, "BEGIN")
                open_on[connection] = [sql(connection, INSERT_SQL)[0][0] for _ in range(dice.randint(1, 3))]
            if dice.random() < 0.7:
                claimed += mine.claim(dice.randint(1, 4))
            if dice.random() < 0.3:
                theirs.claim_and_roll_back(3)
            if step % 100 == 50:
                mine.reach_seconds = dice.choice([1.0, float("inf")])
        for connection, ids in open_on.items():
            sql(connection, "COMMIT")
            committed += ids
        mine.reach_seconds = float("inf")
        claimed += mine.claim_all(len(committed) - len(claimed))

    assert sorted(claimed) == sorted(committed)


INSERT_SQL = """
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority,
    available_at, created_at, attempts, max_attempts, claim_version
)
VALUES ('default', 'default', 'tests.support.app.tasks.add', '[]', '{}', 'pending', 0,
        clock_timestamp(), clock_timestamp(), 0, 5, 0)
RETURNING id
"""
