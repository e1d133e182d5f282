"""Ranges with only future jobs add little to the cost of a job, and jobs that become due in them are still found."""

import random
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Released, Retried
from django_pgqueue.core.queues import Queues
from django_pgqueue.db import scan
from django_pgqueue.db.controls.paused_queues import QueuePause
from django_pgqueue.models import Job
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.claiming.owner_names import OwnerNames
from tests.support.helpers import actor, make_due, run_sql, sql, worker_session
from tests.support.jobs import enqueue, enqueue_jobs
from tests.support.workers.drivers import ClaimerDriver

pytestmark = pytest.mark.django_db(transaction=True)

NAMES = [f"customer {number}" for number in range(500)]
SOME_NAMES = NAMES[:30]

INSERT_SQL = """
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority,
    available_at, created_at, attempts, max_attempts, claim_version
)
SELECT 'default', name, 'tests.support.app.tasks.add', '[]', '{}', 'pending', priority,
       clock_timestamp() + make_interval(secs => %s), clock_timestamp(), 0, 5, 0
  FROM unnest(%s::text[]) AS name, unnest(%s::int[]) AS priority
RETURNING id
"""

# The counters may include earlier transactions, so only differences within one transaction are meaningful.
BUFFERS_SQL = """
SELECT pg_stat_get_xact_blocks_fetched('django_pgqueue_job'::regclass)
     + pg_stat_get_xact_blocks_fetched('pgqueue_job_pending'::regclass)
"""


def enqueue_for_tomorrow(names, priorities=(0,)):
    return [job_id for (job_id,) in run_sql(INSERT_SQL, [86_400, list(names), list(priorities)])]


@pytest.fixture
def session():
    with worker_session() as session:
        yield session


@pytest.fixture(params=[Queues(), Queues(named=tuple(NAMES))], ids=["all", "named"])
def driver(request, session, clock):
    """An idle driver that has dropped the ranges of SOME_NAMES."""
    enqueue_for_tomorrow(SOME_NAMES)
    driver = ClaimerDriver(session, clock, queues=request.param)
    driver.claim_until_idle()
    assert (driver.has_lookahead, driver.positions()) == (True, {})
    return driver


# ---- Cost


def buffers_for_jobs(session, clock, places, **changes):
    """Return the buffers that a new child reads for one job in each of *places*, including the scans that follow."""
    driver, total = ClaimerDriver(session, clock, **changes), 0
    driver.claim_until_idle()
    for name, priority in places:
        job_id = enqueue(queue_name=name, priority=priority)
        driver.claimer.wake()
        for expected in [job_id], []:
            driver.wait_until(driver.throttle.may_scan, "the next scan")
            with session.transaction() as connection:
                [(before,)] = sql(connection, BUFFERS_SQL)
                jobs = driver.claimer.claim(connection, OwnerNames("worker", 60.0), 4)
                total += sql(connection, BUFFERS_SQL)[0][0] - before
            assert [job.id for job in jobs] == expected
    return total


@pytest.mark.system
@pytest.mark.parametrize("is_spread", [False, True], ids=["one range", "random ranges"])
@pytest.mark.parametrize("kind", ["queues", "priorities", "named queues"])
def test_a_hundred_times_the_dormant_ranges_cost_at_most_three_times_the_buffers(session, clock, kind, is_spread):
    rng, buffers = random.Random(0), []
    for count in (5, 500):
        names, priorities = (
            (NAMES[: count // 100 or 1], range(min(count, 100))) if kind == "priorities" else (NAMES[:count], [0])
        )
        enqueue_for_tomorrow(names, priorities)
        places = [(rng.choice(names), rng.choice(priorities)) if is_spread else (names[0], 0) for _ in range(10)]
        queues = Queues(named=tuple(names) if kind == "named queues" else ())
        buffers.append(buffers_for_jobs(session, clock, places, queues=queues))

    # Before version 17, PostgreSQL searches the index once for each name.
    is_linear = kind == "named queues" and session.connection.info.server_version < 170_000
    assert 0 < buffers[1] <= (100 if is_linear else 3) * buffers[0]


def test_a_few_dormant_ranges_stay_known(session, clock):
    enqueue_for_tomorrow(NAMES[: scanner.MANY_RANGES])
    driver = ClaimerDriver(session, clock)

    driver.claim_until_idle()

    assert (driver.has_lookahead, len(driver.positions())) == (False, scanner.MANY_RANGES)


def test_a_limited_number_of_ranges_stay_known_while_they_are_active(driver, monkeypatch):
    monkeypatch.setattr(cursors, "ACTIVE_SECONDS", 1e6)
    monkeypatch.setattr(cursors, "MAX_ACTIVE_RANGES", 2)
    for number in (1, 1, 2, 3, 2, 3, 4):
        enqueue(queue_name=SOME_NAMES[number])
        driver.claim_all(1)
        driver.scan()
    assert {name for name, _ in driver.positions()} == {SOME_NAMES[2], SOME_NAMES[3]}

    monkeypatch.setattr(cursors, "ACTIVE_SECONDS", 0.0)
    driver.scan()

    assert driver.positions() == {}


def test_all_used_ranges_keep_their_cursors_while_dead_entries_accumulate(driver, monkeypatch):
    monkeypatch.setattr(scanner, "EXPENSIVE_SECONDS", -1.0)
    for name in SOME_NAMES[:10]:
        enqueue(queue_name=name)
    driver.claim_all(10)

    driver.scan()

    assert {name for name, _ in driver.positions()} == set(SOME_NAMES[:10])


def test_a_crowded_range_stays_known_so_that_scans_skip_it(session, clock):
    enqueue_for_tomorrow([*SOME_NAMES, *["reminders"] * (scan.CROWDED_JOBS + 1)])
    driver = ClaimerDriver(session, clock)

    driver.claim_until_idle()

    assert set(driver.positions()) == {("reminders", 0)}


def test_no_lookahead_is_used_if_most_ranges_are_crowded(session, monkeypatch, clock):
    monkeypatch.setattr(scan, "MAX_COUNTED_JOBS", len(SOME_NAMES))
    enqueue_for_tomorrow(SOME_NAMES * 2)
    driver = ClaimerDriver(session, clock)

    driver.claim_until_idle()

    assert (driver.has_lookahead, len(driver.positions())) == (False, len(SOME_NAMES))


def test_a_lookahead_that_became_slow_stops_and_then_skips_the_crowded_range(session, monkeypatch, clock):
    enqueue_for_tomorrow(SOME_NAMES)
    driver = ClaimerDriver(session, clock)
    with monkeypatch.context() as patch:
        patch.setattr(scanner, "FREE_SECONDS", -1e9)  # any scan with the lookahead is slower than those before
        driver.scan()
    enqueue_for_tomorrow(["reminders"] * (scan.CROWDED_JOBS + 1))
    monkeypatch.setattr(scanner, "RETRY_FACTOR", 0)

    driver.scan()
    assert not driver.has_lookahead
    assert driver.cursors.next_due_in() <= scanner.LOOKAHEAD_SECONDS, "the dropped ranges are still unknown"
    driver.scan()

    assert (driver.has_lookahead, set(driver.positions())) == (True, {("reminders", 0)})


def test_the_lookahead_stops_only_if_the_overhead_grew_and_for_a_proportional_time(monkeypatch):
    monkeypatch.setattr(scanner, "FREE_SECONDS", 0.002)
    lookahead = scanner.Lookahead()
    lookahead.start(0.010)
    assert (lookahead.is_suspect(0.011), lookahead.is_suspect(0.013)) == (False, True)

    lookahead.record_overhead(0.011)
    assert lookahead.seconds is not None
    assert not lookahead.is_suspect(1.0), "measurements are spaced out"
    lookahead.record_overhead(0.5)

    assert (lookahead.seconds, lookahead.may_start()) == (None, False)


# ---- Liveness and order


@pytest.mark.parametrize("name", [SOME_NAMES[7], NAMES[400]], ids=["dormant", "new"])
def test_an_announced_job_is_claimed_at_once_even_while_scans_are_throttled(driver, name, monkeypatch):
    monkeypatch.setattr(driver.throttle, "may_scan", lambda: False)
    driver.lookback_seconds = 1.0
    job_id = enqueue(queue_name=name)

    driver.claimer.wake()

    assert driver.claim() == [job_id]


def test_one_poll_finds_unannounced_jobs_in_order(driver):
    places = [(SOME_NAMES[9], 0), (SOME_NAMES[3], -5), (SOME_NAMES[3], 5), (NAMES[400], 0), (SOME_NAMES[3], 0)]
    ids = [enqueue(queue_name=name, priority=priority) for name, priority in places]
    driver.wait_until(driver.throttle.may_scan, "the next scan")

    driver.claimer.request_scan()

    assert driver.claim() == [ids[2], ids[0], ids[3], ids[4], ids[1]]


def test_an_idle_child_scans_again_before_the_lookahead_ends(driver, clock):
    """It doesn't know when the jobs of dropped ranges are due."""
    assert driver.claimer.next_at <= clock.now + scanner.LOOKAHEAD_SECONDS + 0.1


def test_a_range_is_known_again_before_its_job_is_due(session, monkeypatch, clock):
    monkeypatch.setattr(scanner, "LOOKAHEAD_SECONDS", 100.0)
    enqueue_for_tomorrow(SOME_NAMES)
    driver = ClaimerDriver(session, clock)
    driver.claim_until_idle()
    job_id = enqueue(queue_name=SOME_NAMES[7], run_after=timezone.now() + timedelta(seconds=50))

    driver.scan()

    assert 0 < driver.cursors.next_due_in() < 50
    make_due(job_id)
    driver.forbid_scans(monkeypatch)
    assert driver.claim(1) == [job_id]


def test_a_higher_priority_in_a_dropped_range_overtakes_a_backlog_at_the_next_scan(driver):
    enqueue_for_tomorrow([SOME_NAMES[7]], [50])
    enqueue_jobs(10, queue_name=SOME_NAMES[0])
    driver.claim_all(3, wanted=1)
    urgent = enqueue(queue_name=SOME_NAMES[7], priority=50)

    driver.wait_until(driver.throttle.must_scan, "the next mandatory scan")

    assert driver.claim(1) == [urgent]


def test_paused_and_unserved_queues_are_left_alone(session, clock):
    enqueue_for_tomorrow(SOME_NAMES)
    for queues in Queues(excluded=("other",)), Queues(named=tuple(SOME_NAMES)):
        driver = ClaimerDriver(session, clock, queues=queues)
        driver.claim_until_idle()
        driver.claimer.set_pauses([QueuePause(SOME_NAMES[3], "operator", "", timezone.now(), None)])
        _, paused, served = (enqueue(queue_name=name) for name in ("other", SOME_NAMES[3], SOME_NAMES[4]))

        assert driver.claim() == [served]
        driver.claimer.set_pauses([])
        assert driver.claim_all(1) == [paused]


def test_a_burst_does_not_end_while_a_dropped_range_has_a_due_job(session, clock):
    enqueue_for_tomorrow(SOME_NAMES)
    driver = ClaimerDriver(session, clock, burst=True)
    enqueue()
    driver.claim_all(1)
    job_id = enqueue(queue_name=SOME_NAMES[7])
    claimed = []

    driver.wait_until(lambda: claimed.extend(driver.claim()) or driver.is_idle, "the end of the burst")

    assert claimed == [job_id]


@pytest.mark.system
@pytest.mark.parametrize(
    "queues", [Queues(excluded=("customer 2",)), Queues(named=tuple(SOME_NAMES[3:]))], ids=["all", "named"]
)
def test_every_scan_finds_every_range_with_a_due_job(session, queues, monkeypatch, clock):
    """Jobs commit late, are retried, released and made due at random, while ranges are dropped and found again."""
    monkeypatch.setattr(cursors, "MAX_ACTIVE_RANGES", 2)
    rng = random.Random(30)
    future = enqueue_for_tomorrow(SOME_NAMES, [0, 5])
    driver = ClaimerDriver(session, clock, queues=queues)
    with actor() as late:
        sql(late, "BEGIN")
        for _ in range(80):
            place = [[rng.choice(NAMES[:35])], [rng.choice([-5, 0, 5])]]
            match rng.randrange(5):
                case 0:
                    run_sql(INSERT_SQL, [0, *place])
                case 1:
                    sql(late, INSERT_SQL, [0, *place])
                case 2:
                    sql(late, "COMMIT AND CHAIN")
                case 3:
                    make_due(future.pop(rng.randrange(len(future))))
                case 4:
                    for job in Job.objects.filter(status="running").order_by("id")[:2]:
                        claim = Claim(job.id, job.claim_version)
                        retried = Retried(claim, 0.0, ErrorRecord.plain(ValueError, "no"))
                        Job.objects.settle([rng.choice([retried, Released(claim)])])
            due = Job.objects.filter(status="pending", available_at__lte=timezone.now())
            expected = {job.id for job in due if queues.serves(job.queue_name)}

            driver.scan()

            assert set(driver.claim(100)) == expected
    assert driver.has_lookahead
