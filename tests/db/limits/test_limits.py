"""Jobs that wait for each other: one at a time in order, a few at once, or so many in a period."""

import pytest
from django.db import connection, transaction

from django_pgqueue.core.keys import Lane
from django_pgqueue.core.outcomes import ErrorRecord, Failed, Retried, Succeeded
from django_pgqueue.db.limits import admission as lanes
from django_pgqueue.db.limits import repair
from django_pgqueue.models import Job, LaneCall, LaneFloor
from tests.support.app import tasks
from tests.support.helpers import (
    claim_jobs,
    claim_one,
    enqueue,
    expire_lease,
    here,
    make_due,
    row,
    second_connection,
    sql,
)
from tests.upgrade.test_migrations import OldWorker

pytestmark = pytest.mark.django_db(transaction=True)

ORDER = Lane("order:customer:7")
TWO = Lane("limit:account:7", limit=2)
RATE = Lane("limit:webhooks", limit=100, rate=3, seconds=60.0)
ERROR = ErrorRecord.plain(ValueError, "no")


def admit(using=connection):
    """Look at the lanes as a worker does, and return the ids of the jobs that were admitted, in order."""
    with transaction.atomic() if using is connection else using.transaction():
        return sorted(job.id for job in lanes.admit(using).jobs)


def end(claim, outcome=Succeeded, *details):
    settlement = Job.objects.settle([outcome(claim, *details)])
    assert not settlement.lost


def run_next():
    """Run the next job, whatever its lane, and return its id."""
    job = claim_one()
    end(job.claim)
    return job.id


def call_all():
    """Let every call be due that was written for later."""
    LaneCall.objects.update(due_at=here("SELECT clock_timestamp()")[0][0])


# ---- in order


def test_jobs_with_one_key_run_one_at_a_time_in_order():
    ids = [enqueue(lane=ORDER) for _ in range(5)]

    assert admit() == ids[:1]
    assert admit() == []
    assert [run_next() for _ in ids] == ids


def test_a_higher_priority_comes_first_then_the_earlier_enqueue():
    admitted = enqueue(lane=ORDER)
    admit()
    first, second, urgent, soon = (enqueue(lane=ORDER, priority=priority) for priority in (0, 0, 10, 5))

    assert [run_next() for _ in range(5)] == [urgent, soon, admitted, first, second]


def test_other_keys_and_jobs_without_one_do_not_wait():
    first, _ = enqueue(lane=ORDER), enqueue(lane=ORDER)
    other, plain = enqueue(lane=Lane("order:customer:8")), enqueue()

    assert sorted(claim.job_id for claim in claim_jobs(3)) == [first, other, plain]


def test_an_order_waits_for_the_retry_of_its_head():
    first, second = enqueue(lane=ORDER), enqueue(lane=ORDER)
    end(claim_one().claim, Retried, 3_600.0, ERROR)

    assert admit() == []
    assert (row(first, "status"), row(second, "status")) == (("pending",), ("blocked",))
    make_due(first)
    assert [run_next(), run_next()] == [first, second]


def test_an_order_goes_on_when_its_head_has_failed_for_good():
    first, second = enqueue(lane=ORDER), enqueue(lane=ORDER)
    end(claim_one().claim, Failed, ERROR)

    assert admit() == [second]
    assert row(first, "status") == ("failed",)


@pytest.mark.parametrize("verb", ["requeue", "discard"])
def test_an_order_may_wait_for_a_person_when_a_job_has_failed(verb):
    first, second = (enqueue(lane=ORDER._replace(waits=True)) for _ in range(2))
    end(claim_one().claim, Failed, ERROR)
    assert admit() == []
    assert Job.objects.filter(pk=first).prune(0, statuses=["failed"]) == 0
    assert admit() == []

    getattr(Job.objects.filter(pk=first), verb)()

    left = [second] if verb == "discard" else [first, second]
    assert [run_next() for _ in left] == left


def test_a_person_may_start_a_job_anyway():
    first, second, third = (enqueue(lane=ORDER) for _ in range(3))
    admit()

    assert Job.objects.filter(pk__in=[first, third]).start_anyway()[:3] == (1, 0, 1)

    assert [claim.job_id for claim in claim_jobs(2)] == [first, third]
    assert (admit(), row(second, "status")) == ([], ("blocked",))


def test_a_job_for_later_does_not_keep_the_others():
    later, now = enqueue(lane=ORDER, run_after=here("SELECT now() + interval '1 day'")[0][0]), enqueue(lane=ORDER)

    assert admit() == [now]
    assert row(later, "status") == ("blocked",)


def test_a_job_whose_lease_has_ended_runs_again_before_the_others():
    first, second = enqueue(lane=ORDER), enqueue(lane=ORDER)
    claim_one()
    expire_lease(first)
    Job.objects.recover()

    assert admit() == []
    make_due(first)
    assert [run_next(), run_next()] == [first, second]


# ---- a few at once


def test_no_more_than_the_limit_run_at_once():
    ids = [enqueue(lane=TWO) for _ in range(5)]

    assert admit() == ids[:2]
    first, _ = claim_jobs(2)
    assert admit() == []
    end(first)
    assert admit() == ids[2:3]


def test_a_limit_does_not_wait_for_a_retry():
    retried, _, third, fourth = (enqueue(lane=TWO) for _ in range(4))
    admit()
    first, second = claim_jobs(2)
    end(first, Retried, 3_600.0, ERROR)

    assert admit() == [third]
    assert row(retried, "status") == ("blocked",)
    end(second)
    assert admit() == [fourth]


def test_no_job_runs_beside_more_than_its_own_limit_allows():
    """A new limit in the code is that of the jobs that are enqueued from then on."""
    old = [enqueue(lane=TWO._replace(limit=3)) for _ in range(3)]
    new = [enqueue(lane=TWO) for _ in range(3)]

    assert admit() == old
    claims = claim_jobs(3)
    end(claims[0])
    assert admit() == []
    end(claims[1])
    assert admit() == new[:1]


# ---- so many in a period


def test_no_more_start_in_a_period_than_the_rate_allows():
    ids = [enqueue(lane=RATE) for _ in range(7)]

    assert admit() == ids[:3]
    for claim in claim_jobs(3):
        end(claim)
    assert admit() == []
    call_all()  # the minute is over
    assert admit() == ids[3:6]


def test_a_retry_counts_as_another_start():
    ids = [enqueue(lane=RATE) for _ in range(5)]
    admit()
    for claim in claim_jobs(3):
        end(claim, Retried, -1.0, ERROR)
    starts = LaneCall.objects.filter(is_start=True)

    assert (admit(), starts.count()) == ([], 3)
    starts.first().delete()  # one start is out of the period
    LaneCall.objects.create(lane=RATE.name, due_at=here("SELECT clock_timestamp()")[0][0])
    assert admit() == ids[:1]
    end(claim_one().claim)
    assert (admit(), starts.count()) == ([], 3)


def test_jobs_that_were_admitted_and_have_not_started_count_for_the_rate():
    ids = [enqueue(lane=RATE) for _ in range(2)]
    assert admit() == ids
    more = [enqueue(lane=RATE) for _ in range(2)]

    assert admit() == more[:1]


@pytest.mark.parametrize("first", [RATE._replace(rate=50), RATE._replace(rate=None)], ids=["faster", "no rate"])
def test_no_job_starts_after_more_than_its_own_rate_allows(first):
    """As when the rate was lowered in the code, and when only some tasks with the key have one."""
    ids = [enqueue(lane=first), *(enqueue(lane=RATE) for _ in range(5))]

    assert admit() == ids[:3]


def test_a_retry_in_an_order_waits_for_the_rate():
    first, _ = (enqueue(lane=ORDER._replace(rate=2, seconds=3_600.0)) for _ in range(2))
    end(claim_one().claim, Retried, -1.0, ERROR)
    end(claim_one().claim, Retried, -1.0, ERROR)

    assert (Job.objects.claim("worker", 1), admit()) == ([], [])
    assert row(first, "available_at")[0] == min(LaneCall.objects.filter(is_start=True).values_list("due_at"))[0]
    make_due(first)
    assert run_next() == first


# ---- what people do


@pytest.mark.parametrize("verb", ["cancel", "delete"])
def test_a_job_that_is_ended_while_it_runs_keeps_its_place_until_its_task_has_ended(verb):
    first, second = enqueue(lane=ORDER), enqueue(lane=ORDER)
    claim = claim_one().claim
    getattr(Job.objects.filter(pk=first), verb)()
    enqueue(lane=ORDER)  # which lets somebody look
    assert admit() == []

    assert Job.objects.settle([Succeeded(claim)]).lost

    assert admit() == [second]


@pytest.mark.parametrize("verb", ["cancel", "delete"])
def test_such_a_job_keeps_its_place_no_longer_than_its_lease(verb):
    first, second = enqueue(lane=ORDER), enqueue(lane=ORDER)
    claim_one()
    [lease_until] = row(first, "lease_until")

    getattr(Job.objects.filter(pk=first), verb)()

    assert LaneCall.objects.get().due_at == lease_until
    call_all()
    assert admit() == [second]


@pytest.mark.parametrize("verb", ["hold", "cancel", "delete"])
@pytest.mark.parametrize("which", ["first", "second"])
def test_whoever_leaves_the_line_lets_the_others_pass(verb, which):
    first, second, third = (enqueue(lane=ORDER) for _ in range(3))
    admit()
    left = first if which == "first" else second

    assert getattr(Job.objects.filter(pk=left), verb)()

    admit()
    assert [run_next(), run_next()] == [job_id for job_id in (first, second, third) if job_id != left]


def test_an_unheld_or_requeued_job_stands_in_line():
    first, second, third = (enqueue(lane=ORDER) for _ in range(3))
    Job.objects.filter(pk=first).cancel()
    Job.objects.filter(pk=second).hold()
    running = claim_one()

    assert Job.objects.filter(pk=first).requeue()
    assert Job.objects.filter(pk=second).unhold()

    assert [row(job_id, "status") for job_id in (first, second)] == [("blocked",)] * 2
    assert admit() == []
    end(running.claim)
    assert [running.id, run_next(), run_next()] == [third, first, second]


# ---- transactions


def test_an_enqueue_in_an_open_transaction_holds_up_nobody():
    with second_connection() as other:
        sql(other, "BEGIN")
        sql(
            other,
            "INSERT INTO django_pgqueue_job (backend, queue_name, task_path, args, kwargs, status, priority, attempts,"
            " max_attempts, claim_version, lane) VALUES ('default', 'default', 'tests.support.app.tasks.nothing', '[]', '{}',"
            " 'blocked', 0, 0, 5, 0, %s)",
            [ORDER.name],
        )
        mine = enqueue(lane=ORDER)
        assert run_next() == mine
        assert admit() == []

        sql(other, "COMMIT")

    assert len(admit()) == 1


def test_a_look_that_is_rolled_back_leaves_the_calls():
    job_id = enqueue(lane=ORDER)
    with transaction.atomic():
        assert lanes.admit(connection).jobs
        transaction.set_rollback(True)

    assert admit() == [job_id]


def test_only_one_worker_at_a_time_looks_at_a_lane():
    """It would not see what the other has admitted."""
    first = enqueue(lane=ORDER)
    with second_connection() as other:
        sql(other, "BEGIN")
        assert [job.id for job in lanes.admit(other).jobs] == [first]
        enqueue(lane=ORDER)

        with transaction.atomic():
            admission = lanes.admit(connection)
        assert (admission.jobs, admission.next_check_in) == ([], lanes.LOCKED_LANE_SECONDS)

        sql(other, "COMMIT")
    call_all()
    assert admit() == []


def test_nobody_passes_a_locked_job_in_an_ordered_lane():
    first, _ = enqueue(lane=ORDER), enqueue(lane=ORDER)
    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [first])

        assert admit() == []

    call_all()
    assert admit() == [first]


def test_a_job_that_an_enqueue_has_found_waits_for_its_transaction():
    """Otherwise it could run without the data that this transaction writes."""
    task = tasks.add.using(job_key="k", order_key="customer:7")
    first = task.enqueue(1, 2)
    with second_connection() as other, transaction.atomic():
        assert not task.enqueue(3, 4).created

        sql(other, "BEGIN")
        assert lanes.admit(other).jobs == []
        sql(other, "COMMIT")

    call_all()
    assert admit() == [int(first.id)]


# ---- busy lanes, and rows that came in other ways


def test_a_look_begins_at_the_first_live_job_of_a_busy_lane():
    first, second = enqueue(lane=ORDER), enqueue(lane=ORDER)
    run_next()

    admit()
    lanes.set_floors(connection, [ORDER.name])

    assert LaneFloor.objects.get().job_id == second
    Job.objects.filter(pk=first).update(status="held", finished_at=None)
    Job.objects.filter(pk=first).unhold()  # it comes to stand before the floor
    assert [run_next(), run_next()] == [first, second]
    assert not LaneFloor.objects.exists()


def test_the_floor_of_an_empty_lane_is_forgotten():
    for _ in range(2):
        enqueue(lane=ORDER)
    run_next()
    admit()
    with transaction.atomic():
        lanes.set_floors(connection, [ORDER.name])

    repair.restart_lanes(connection)
    assert LaneFloor.objects.count() == 1
    run_next()
    repair.restart_lanes(connection)
    assert not LaneFloor.objects.exists()


# ---- a worker of the release before, beside this one


def test_a_worker_of_the_first_format_keeps_to_orders_and_limits():
    """It knows nothing of lanes. The triggers do."""
    ids = [enqueue(lane=ORDER) for _ in range(2)]
    limited = [enqueue(lane=TWO._replace(limit=1), priority=-1) for _ in range(2)]
    assert admit() == [ids[0], limited[0]]
    old = OldWorker(connection)

    for job_id in ids:
        claim = old.claim()
        assert claim[0] == job_id
        old.go_on_with(*claim)
        assert row(job_id, "status") == ("done",)
        admit()
    Job.objects.filter(pk=limited[0]).hold()
    admit()
    with connection.cursor() as cursor:  # as it unholds and requeues
        cursor.execute("UPDATE django_pgqueue_job SET status = 'pending' WHERE id = %s", [limited[0]])

    assert (row(limited[0], "status"), row(limited[1], "status")) == (("blocked",), ("pending",))
