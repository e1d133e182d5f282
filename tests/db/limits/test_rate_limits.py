"""No more jobs start per period than rate_limit allows."""

from datetime import timedelta

import pytest
from django.db import connection
from django.db.models import F
from django.utils import timezone

from django_pgqueue import Unavailable, task
from django_pgqueue.core.keys import resolve_keys
from django_pgqueue.core.outcomes import Failed, Released, Retried, outcome_for_error
from django_pgqueue.db.limits import admission, state
from django_pgqueue.models import Job, LaneCall
from django_pgqueue.worker.child.limit_updater import LimitUpdater
from tests.support.app.tasks import nothing
from tests.support.database.rows import HOUR, unchanged
from tests.support.features.limits import (
    DAILY,
    ERROR,
    ORDER,
    RATE,
    add_start,
    admit,
    finish_job,
    make_checks_due,
    run_next,
)
from tests.support.helpers import claim_jobs, claim_one, make_due, row, run_sql
from tests.support.jobs import enqueue, enqueue_in

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def _keep_the_stored_limits(monkeypatch):
    """The task's code has no rate limit, so a driver's scan would remove it from the jobs, on another thread."""
    monkeypatch.setattr(LimitUpdater, "scan_soon", lambda updater: None)


def starts():
    return LaneCall.objects.filter(is_start=True).count()


def test_starts_per_period_do_not_exceed_the_rate():
    ids = [enqueue(group=RATE) for _ in range(7)]

    assert admit() == ids[:3]
    for claim in claim_jobs(3):
        finish_job(claim)
    assert admit() == []
    make_checks_due()  # the period has passed
    assert admit() == ids[3:6]


def test_a_period_may_have_several_units():
    limited = task(rate_limit="2/2w")(nothing.func)
    ids = [enqueue(group=resolve_keys(limited, (), {}).group) for _ in range(3)]

    assert admit() == ids[:2]
    for claim in claim_jobs(2):
        finish_job(claim)
    assert admit() == []
    start = LaneCall.objects.filter(is_start=True).first()
    assert round((start.due_at - start.started_at) / timedelta(days=1)) == 14


def test_a_retry_counts_as_another_start():
    ids = [enqueue(group=RATE) for _ in range(5)]
    admit()
    for claim in claim_jobs(3):
        finish_job(claim, Retried, -1.0, ERROR)
    starts = LaneCall.objects.filter(is_start=True)

    assert (admit(), starts.count()) == ([], 3)
    starts.first().delete()  # one start has expired
    LaneCall.objects.create(lane=RATE.name, due_at=run_sql("SELECT clock_timestamp()")[0][0])
    assert admit() == ids[:1]
    finish_job(claim_one().claim)
    assert (admit(), starts.count()) == ([], 3)


def test_admitted_jobs_count_for_the_rate_before_they_start():
    ids = [enqueue(group=RATE) for _ in range(2)]
    assert admit() == ids
    more = [enqueue(group=RATE) for _ in range(2)]

    assert admit() == more[:1]


@pytest.mark.parametrize("first", [RATE._replace(rate=50), RATE._replace(rate=None)], ids=["faster", "no rate"])
def test_each_job_obeys_its_own_rate(first):
    """The rate was lowered in the code, or only some of the tasks that share the key have one."""
    ids = [enqueue(group=first), *(enqueue(group=RATE) for _ in range(5))]

    assert admit() == ids[:3]


def test_a_retry_in_an_ordered_group_waits_for_the_rate():
    first, _ = (enqueue(group=ORDER._replace(rate=2, seconds=3_600.0)) for _ in range(2))
    finish_job(claim_one().claim, Retried, -1.0, ERROR)
    finish_job(claim_one().claim, Retried, -1.0, ERROR)

    assert (Job.objects.claim("worker", 1), admit()) == ([], [])
    assert row(first, "available_at")[0] == min(LaneCall.objects.filter(is_start=True).values_list("due_at"))[0]
    make_due(first)
    assert run_next() == first


# ---- Only real starts use the rate


def test_a_released_prefetched_job_is_refunded_its_start(make_driver):
    driver = make_driver()
    driver.expect_short_jobs()
    ids = enqueue_in([DAILY._replace(name=f"limit:{number}") for number in range(12)])
    driver.run_until(lambda: len(driver.claims_in_flight) == 12)

    driver.child.stop(60)
    driver.run_until(lambda: not driver.claims_in_flight)

    assert starts() == 0
    assert [claim.job_id for claim in claim_jobs(12)] == ids


@pytest.mark.parametrize("is_notified", [True, False])
@pytest.mark.parametrize("action", ["cancel", "delete"])
def test_a_cancelled_prefetched_job_is_refunded_its_start_and_capacity(make_driver, action, is_notified):
    first, second = (enqueue(group=DAILY._replace(limit=1)) for _ in range(2))
    driver = make_driver()
    [claim] = driver.run_until(lambda: driver.claims_in_flight)
    getattr(Job.objects.filter(pk=first), action)()
    if is_notified:
        driver.lose(claim)
        driver.run_once()

    driver.child.stop(60)
    driver.run_until(lambda: not driver.claims_in_flight)

    assert claim_one().id == second


@pytest.mark.parametrize("change", [{"task_path": "tests.support.app.tasks.not_deployed"}, {"args": "{}"}])
def test_a_job_whose_task_cannot_be_called_does_not_use_the_rate(make_driver, change):
    enqueue(group=DAILY, **change)
    second = enqueue(group=DAILY)
    driver = make_driver()
    driver.run_until(lambda: driver.claims_in_flight)

    driver.run_next()

    driver.run_until(lambda: driver.ids_in_flight == {second})


def test_an_unavailable_or_interrupted_task_has_used_the_rate():
    enqueue_in([DAILY._replace(rate=2)] * 3)
    first, second = Job.objects.claim("worker", 2)

    Job.objects.settle(
        [outcome_for_error(first, Unavailable(), None, None, list), Released(second.claim, started=True)]
    )

    assert (starts(), admit()) == (2, [])


def test_starts_count_for_the_current_period_only():
    enqueue(group=DAILY)
    run_next()
    run_sql("UPDATE django_pgqueue_lanecall SET started_at = started_at - interval '59 min' WHERE is_start")
    hourly = enqueue(group=DAILY._replace(seconds=3_600.0))

    assert admit() == []
    recheck = LaneCall.objects.get(is_start=False)
    assert timedelta(0) < recheck.due_at - timezone.now() <= timedelta(minutes=1)

    LaneCall.objects.update(
        started_at=F("started_at") - timedelta(minutes=1), due_at=F("due_at") - timedelta(minutes=1)
    )
    assert admit() == [hourly]


def test_all_admitted_jobs_count_before_they_start():
    group = RATE._replace(rate=state.MAX_SWAPPED_JOBS + 5)
    enqueue_in([group] * group.rate)
    assert len(admit()) == group.rate

    enqueue(group=group)

    assert admit() == []


@pytest.mark.parametrize("was_called", [False, True])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_only_the_start_of_a_claim_that_did_not_call_its_task_is_refunded(was_called, is_cancelled):
    earlier = add_start(RATE, 30, job_id=enqueue(group=RATE))
    claim = claim_one().claim
    if is_cancelled:
        Job.objects.cancel()

    with unchanged(earlier, model=LaneCall):
        Job.objects.settle([Failed(claim, ERROR, was_called=was_called)])

    assert LaneCall.objects.filter(is_start=True).count() == 1 + was_called


def test_expiring_the_waits_in_a_test_changes_only_starts_that_still_count():
    add_start(RATE, 2 * HOUR)
    add_start(RATE, is_start=False)

    assert not admission.expire_waits(connection)
