"""Orders and limits together with priorities, other queues, prefetching and backlogs: never too few jobs start."""

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.utils import timezone

from django_pgqueue import Unavailable
from django_pgqueue.core.keys import Keys, Lane
from django_pgqueue.core.limits import OFFER_SECONDS
from django_pgqueue.core.outcomes import Held, Released, outcome_for_error
from django_pgqueue.core.queues import Queues
from django_pgqueue.db import paused_queues
from django_pgqueue.db.limits import admission as lanes
from django_pgqueue.db.limits import offers
from django_pgqueue.models import Job, LaneCall, LaneOffer
from django_pgqueue.testing import run_jobs
from tests.support.app import lane_tasks
from tests.support.app.tasks import add
from tests.support.helpers import (
    claim_jobs,
    claim_one,
    enqueue,
    enqueue_jobs,
    here,
    new_job,
    row,
    second_connection,
    sql,
    wait_until,
)

from .test_limits import ORDER, TWO, admit, end, run_next

pytestmark = pytest.mark.django_db(transaction=True)

ONE = Lane("limit:one", limit=1)
DAILY = Lane("limit:daily", limit=100, rate=1, seconds=86_400.0)
ROWS_READ_SQL = """
SELECT sum(idx_tup_fetch + seq_tup_read) FROM pg_stat_xact_user_tables WHERE relname LIKE 'django_pgqueue%%'
"""


def enqueue_in(lanes, **changes):
    return Job.objects.enqueue_many(
        new_job(**changes), [("[1, 2]", "{}")] * len(lanes), [Keys(lane=each) for each in lanes]
    )


def distinct(count):
    return [Lane(f"order:{number}") for number in range(count)]


def starts():
    return LaneCall.objects.filter(is_start=True).count()


# ---- only a real start uses the rate


def test_a_job_that_was_prefetched_and_released_can_start_again(make_driver):
    driver = make_driver()
    driver.expect_short_jobs()
    ids = enqueue_in([DAILY._replace(name=f"limit:{number}") for number in range(12)])
    driver.run_until(lambda: len(driver.claims_in_flight) == 12)

    driver.loop.stop(60)
    driver.run_until(lambda: not driver.claims_in_flight)

    assert starts() == 0
    assert [claim.job_id for claim in claim_jobs(12)] == ids


@pytest.mark.parametrize("is_told", [True, False])
@pytest.mark.parametrize("verb", ["cancel", "delete"])
def test_a_prefetched_job_that_is_cancelled_gives_back_its_start_and_its_place(make_driver, verb, is_told):
    first, second = (enqueue(lane=DAILY._replace(limit=1)) for _ in range(2))
    driver = make_driver()
    [claim] = driver.run_until(lambda: driver.claims_in_flight)
    getattr(Job.objects.filter(pk=first), verb)()
    if is_told:
        driver.lose(claim)
        driver.run_once()

    driver.loop.stop(60)
    driver.run_until(lambda: not driver.claims_in_flight)

    assert claim_one().id == second


@pytest.mark.parametrize("change", [{"task_path": "tests.support.app.tasks.not_deployed"}, {"args": "{}"}])
def test_a_job_whose_task_cannot_be_called_does_not_use_the_rate(make_driver, change):
    enqueue(lane=DAILY, **change)
    second = enqueue(lane=DAILY)
    driver = make_driver()
    driver.run_until(lambda: driver.claims_in_flight)

    driver.run_next()

    driver.run_until(lambda: driver.ids_in_flight == {second})


def test_a_task_that_meets_an_outage_or_is_interrupted_has_used_the_rate():
    enqueue_in([DAILY._replace(rate=2)] * 3)
    first, second = Job.objects.claim("worker", 2)

    Job.objects.settle(
        [outcome_for_error(first, Unavailable(), None, None, list), Released(second.claim, started=True)]
    )

    assert (starts(), admit()) == (2, [])


def test_starts_count_for_the_current_period_only():
    enqueue(lane=DAILY)
    run_next()
    here("UPDATE django_pgqueue_lanecall SET started_at = started_at - interval '59 min' WHERE is_start")
    hourly = enqueue(lane=DAILY._replace(seconds=3_600.0))

    assert admit() == []
    recheck = LaneCall.objects.get(is_start=False)
    assert timedelta(0) < recheck.due_at - timezone.now() <= timedelta(minutes=1)

    LaneCall.objects.update(
        started_at=F("started_at") - timedelta(minutes=1), due_at=F("due_at") - timedelta(minutes=1)
    )
    assert admit() == [hourly]


# ---- priority


@pytest.mark.parametrize("lane", [ORDER, ONE, DAILY], ids=lambda lane: lane.name)
def test_an_urgent_job_takes_the_place_of_one_that_has_not_started(lane):
    low = enqueue(lane=lane, priority=-10)
    admit()
    urgent = enqueue(lane=lane, priority=100)

    assert admit() == [urgent]
    assert row(low, "status") == ("blocked",)


def test_many_urgent_jobs_take_the_places_of_as_many_others():
    wide = Lane("limit:wide", limit=60)
    enqueue_in([wide] * 60)
    admit()
    urgent = enqueue_in([wide] * 50, priority=1)

    claimed = Job.objects.claim("worker", 100)

    assert (len(claimed), [job.id for job in claimed[:50]]) == (60, urgent)


def test_a_job_that_is_being_claimed_keeps_its_place():
    low = enqueue(lane=ONE)
    admit()
    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT FROM django_pgqueue_job WHERE id = %s FOR NO KEY UPDATE", [low])
        enqueue(lane=ONE, priority=100)

        assert admit() == []


def test_a_job_that_was_started_anyway_is_not_blocked_again():
    _, forced = enqueue(lane=ONE), enqueue(lane=ONE)
    claim_one()
    Job.objects.filter(pk=forced).start_anyway()
    enqueue(lane=ONE, priority=100)

    end(claim_one().claim, Released)

    assert claim_one().id == forced


def test_a_job_that_was_started_anyway_does_not_wait_for_the_rate_of_its_order():
    _, forced = enqueue_in([DAILY._replace(name="order:daily", limit=None)] * 2)
    run_next()
    Job.objects.filter(pk=forced).start_anyway()

    Job.objects.filter(pk=forced).update(lane_seconds=3_600)  # a deploy
    end(claim_one().claim, Released)

    assert claim_one().id == forced


def test_a_job_that_was_released_with_a_delay_keeps_its_place_in_an_order():
    enqueue_in([ORDER] * 2)
    end(claim_one().claim, Released, 3_600.0)

    enqueue(lane=ORDER, priority=100)

    assert admit() == []


def test_an_urgent_job_passes_a_debounced_one_that_was_admitted_before_it_is_due():
    job_id = enqueue(lane=ORDER, job_key="k", if_exists="debounce")
    Job.objects.filter(pk=job_id).update(available_at=timezone.now() + timedelta(hours=1))
    admit()
    assert row(job_id, "status") == ("pending",)

    urgent = enqueue(lane=ORDER, priority=100)

    assert claim_one().id == urgent


def test_a_locked_job_does_not_hold_up_its_limit():
    locked, _, third, fourth = enqueue_in([TWO] * 4)
    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT FROM django_pgqueue_job WHERE id IN (%s, %s) FOR SHARE", [locked, locked + 1])

        assert admit() == [third, fourth]


# ---- an unknown effect


@pytest.mark.parametrize(("waits", "first_to_run"), [(True, 0), (None, 1)])
def test_an_order_that_waits_for_failures_also_waits_for_an_unknown_effect(waits, first_to_run):
    ids = [enqueue(lane=ORDER._replace(waits=waits))]
    end(claim_one().claim, Held, "unknown")
    ids.append(enqueue(lane=ORDER, priority=100))
    assert admit() == ([] if waits else ids[1:])

    Job.objects.unhold()

    assert run_next() == ids[first_to_run]


# ---- queues that share a limit


def test_a_queue_that_does_not_answer_its_offer_gives_way():
    enqueue_in([ONE] * 3, queue_name="bulk", priority=5)
    others = enqueue_in([ONE] * 2)
    assert Job.objects.claim("worker", queue_names=["default"]) == []

    offers.expire(connection)

    for job_id in others:  # the second one does not wait again
        job = claim_one(queue_names=["default"])
        assert job.id == job_id
        end(job.claim)


def test_a_queue_that_answers_again_has_its_priority_again():
    urgent = enqueue(lane=ONE, queue_name="bulk", priority=5)
    enqueue_in([ONE] * 3)
    admit()
    offers.expire(connection)
    running = claim_one(queue_names=["default"])

    assert Job.objects.claim("worker", queue_names=["bulk"]) == []
    end(running.claim)

    assert admit() == [urgent]


def test_an_order_waits_for_its_next_job_in_whatever_queue():
    enqueue(lane=ORDER, queue_name="bulk")
    enqueue(lane=ORDER)
    admit()

    assert not LaneOffer.objects.exists()
    assert run_jobs(queue_names=["default"]) == []


def test_run_jobs_does_not_wait_for_another_queue():
    lane_tasks.one_at_once.using(queue_name="slow").enqueue("shared")
    lane_tasks.one_at_once.enqueue("shared")

    assert run_jobs(queue_names=["default"])


def test_a_saturated_worker_leaves_its_share_to_another(make_driver):
    busy, idle = make_driver(queues=Queues(("slow",)), concurrency=1), make_driver(queues=Queues(("default",)))
    enqueue(queue_name="slow")
    busy.run_until(lambda: busy.claims_in_flight)
    enqueue(lane=ONE, queue_name="slow")
    other = enqueue(lane=ONE)
    began = timezone.now()

    idle.run_until(lambda: busy.run_once() is not None and idle.ids_in_flight == {other})

    assert row(other, "claimed_at")[0] - began >= timedelta(seconds=OFFER_SECONDS)


@pytest.mark.parametrize("flags", [(), ("--queue", "default"), ("--burst", "--queue", "default")])
def test_jobs_of_a_paused_or_unserved_queue_do_not_hold_a_shared_limit(start_worker, flags):
    if not flags:
        paused_queues.pause(connection, "default", "slow", "alice")
    lane_tasks.ten_a_second.using(queue_name="slow", priority=1).enqueue_many([["mail"]] * 50)
    admit()
    lane_tasks.ten_a_second.enqueue_many([["mail"]] * 3)

    start_worker(*flags, POLL_SECONDS="3600")

    wait_until(lambda: Job.objects.filter(status="done").count() == 3, "the jobs of the other queue")


# ---- backlogs


def run_in_order(driver, count):
    """Run *count* jobs on one slot, and return their ids."""
    ran = {}

    def has_run_all():
        ran.update(dict.fromkeys(driver.ids_in_flight))
        driver.finish_all()
        return len(ran) >= count

    driver.run_until(has_run_all)
    return list(ran)


@pytest.mark.parametrize("queue_name", ["default", "email"])
def test_an_order_keeps_moving_through_a_backlog_of_younger_jobs(make_driver, monkeypatch, queue_name):
    monkeypatch.setattr("django_pgqueue.worker.claiming.prefetch.MAX_BUFFERED", 0)
    steps = enqueue_in([ORDER] * 10)
    enqueue_jobs(200, queue_name=queue_name)
    admit()

    ran = run_in_order(make_driver(concurrency=1), 20)

    assert [job_id for job_id in ran if job_id in steps] == steps


def test_long_lines_do_not_starve_newcomers(make_driver, monkeypatch):
    monkeypatch.setattr("django_pgqueue.worker.claiming.prefetch.MAX_BUFFERED", 0)
    enqueue_in(distinct(5) * 100)
    driver = make_driver(concurrency=1)
    run_in_order(driver, 10)
    newcomers = {*enqueue_jobs(5), enqueue(lane=ORDER)}

    assert newcomers <= {*run_in_order(driver, 2 * (5 + len(newcomers)) + 2)}


def test_a_worker_finds_the_next_job_of_an_order_that_another_has_admitted(make_driver):
    enqueue(lane=ORDER, queue_name="email")
    second = enqueue(lane=ORDER)
    enqueue_jobs(5_000)
    end(claim_one(queue_names=["email"]).claim)
    admit()
    driver = make_driver(concurrency=1)

    driver.run_until(lambda: driver.finish_all() or row(second, "status") == ("done",))

    assert Job.objects.filter(status="pending").exists()


def test_a_worker_without_a_free_slot_admits_a_whole_backlog_of_keys(make_driver):
    enqueue_in(distinct(1_000))
    driver = make_driver(concurrency=1)

    driver.run_until(lambda: not Job.objects.filter(status="blocked").exists())


def test_the_newest_check_does_not_wait_for_a_backlog_of_checks():
    enqueue_in(distinct(10 * lanes.CHECKS))
    newest = enqueue(lane=ONE)

    assert newest in admit()


def test_scheduled_jobs_join_an_order_at_their_place_however_many_are_due(monkeypatch):
    ids = enqueue_in([ORDER] * (lanes.JOINED_JOBS + 5), run_after=timezone.now() + timedelta(days=1))
    enqueue(lane=ORDER)
    here("UPDATE django_pgqueue_job SET available_at = clock_timestamp() - id * interval '1 ms'")

    assert claim_one().id == ids[0]


def rows_read(action):
    with transaction.atomic():
        here("SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off")
        [(before,)] = here(ROWS_READ_SQL)
        action()
        return here(ROWS_READ_SQL)[0][0] - before


@pytest.mark.parametrize("lane", [ORDER, TWO], ids=lambda lane: lane.name)
def test_admission_does_not_read_future_jobs(lane):
    enqueue_in([lane] * 2_000, run_after=timezone.now() + timedelta(days=30))
    enqueue_in([lane] * 3)
    here("ANALYZE django_pgqueue_job, django_pgqueue_lanecall")

    assert rows_read(lambda: lanes.admit(connection)) < 30


@pytest.mark.parametrize("lanes_", [distinct(1_000), [ORDER] * 1_000], ids=["distinct keys", "one key"])
def test_enqueueing_reads_a_constant_number_of_rows_for_each_job(lanes_):
    enqueue_in([TWO] * 500, run_after=timezone.now() + timedelta(days=1))
    here("ANALYZE django_pgqueue_lanecall")

    assert rows_read(transaction.atomic()(lambda: enqueue_in(lanes_))) <= 2_000


def test_jobs_without_keys_cause_no_statement_about_lanes(make_driver, monkeypatch):
    monkeypatch.setattr(lanes, "admit", None)
    monkeypatch.setattr(offers, "accept", None)
    add.enqueue_many([[1, 2]] * 20)
    driver = make_driver()
    monkeypatch.setattr(driver.limits, "scan_soon", None)

    driver.run_until(lambda: driver.finish_all() or Job.objects.filter(status="done").count() == 20)
