"""The repair routine finds, releases and logs blocked jobs that could run, whatever the cause."""

from contextlib import closing, contextmanager

import pytest
from django.db import connection

from django_pgqueue.core.keys import Group
from django_pgqueue.core.outcomes import Failed
from django_pgqueue.db.limits import offers
from django_pgqueue.models import Job, LaneCall, LaneFloor, LaneOffer
from django_pgqueue.worker.maintenance import admission_repair
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from tests.monitoring.test_health import register_fake_worker
from tests.support.app.model_tasks import price
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import claim_jobs, claim_one, enqueue, here, worker_config
from tests.support.limits import ERROR, ORDER, RATE, TWO, admit, end
from tests.support.workers import wait_for_mark

pytestmark = pytest.mark.django_db(transaction=True)


@contextmanager
def without_triggers():
    here("SET session_replication_role = replica")
    try:
        yield
    finally:
        here("RESET session_replication_role")


@pytest.fixture
def repair(caplog, monkeypatch):
    """Return a function that runs one pass and returns what it logged."""
    monkeypatch.setattr(admission_repair, "BATCH", 3)
    monkeypatch.setattr(admission_repair, "PAUSE_SECONDS", 1e6)

    def make_pass():
        caplog.clear()
        with closing(MaintenanceSession(worker_config())) as session:
            routine = admission_repair.AdmissionRepair("this", session)
            while routine.repair() < 1e5:
                pass
        return caplog.text

    return make_pass


def test_groups_without_a_check(repair):
    with without_triggers():
        ids = [enqueue(lane=Group(f"order:{number}")) for number in range(7)]
    assert admit() == []

    assert "no admission check was pending, in 'order:6', 'order:5', 'order:4'." in repair()
    assert admit() == ids


def test_unused_capacity_beside_a_running_job(repair):
    enqueue(lane=TWO)
    claim_one()
    with without_triggers():
        second = enqueue(lane=TWO)

    assert TWO.name in repair()
    assert admit() == [second]


def test_a_cursor_that_has_passed_a_job(repair):
    job_id = enqueue(lane=ORDER)
    LaneCall.objects.all().delete()
    LaneFloor.objects.create(lane=ORDER.name, rank=0, job_id=job_id + 1)

    assert ORDER.name in repair()
    assert admit() == [job_id]


def test_a_group_that_waits_for_a_deleted_dead_letter(repair):
    first, second = (enqueue(lane=ORDER._replace(waits=True)) for _ in range(2))
    end(claim_one().claim, Failed, ERROR)
    admit()
    with without_triggers():
        Job.objects.filter(pk=first).discard()

    assert "no longer failed or held" in repair()
    assert admit() == [second]


def test_lost_offers(repair):
    enqueue(lane=TWO._replace(limit=1), queue_name="bulk")
    other = enqueue(lane=TWO._replace(limit=1))
    admit()
    LaneOffer.objects.all().delete()

    assert TWO.name in repair()
    admit()
    offers.expire(connection)
    assert claim_one(queue_names=["default"]).id == other


def test_blocked_jobs_without_a_group(repair):
    ids = [enqueue() for _ in range(4)]
    Job.objects.update(status="blocked")

    assert f"that have no key: {ids[0]}, " in repair()
    assert [claim.job_id for claim in claim_jobs(4)] == ids


def test_a_deferred_call_whose_key_is_free(repair):
    price.enqueue(1)
    claim = claim_one().claim
    price.enqueue(2)
    admit()
    with without_triggers():
        end(claim)

    assert "deferred calls whose job key is free: 'a'" in repair()
    assert claim_one().args == "[2]"


def test_nothing_is_logged_about_jobs_that_have_to_wait(repair):
    for lane in (ORDER, TWO, RATE, Group("order:stopped", waits=True)):
        for _ in range(4):
            enqueue(lane=lane)
    assert repair() == ""
    for job in Job.objects.claim("worker", 10):
        if job.lane == "order:stopped":
            end(job.claim, Failed, ERROR)
    for queue_name in ("paused", "busy"):
        enqueue(lane=Group("limit:shared", 1), queue_name=queue_name)
    admit()
    LaneOffer.objects.filter(queue_name="paused").update(made_at="2020-01-01T00:00Z")

    assert repair() == ""


@pytest.mark.parametrize(("seconds_since_seen", "is_mine"), [(0, False), (31, True)])
def test_only_the_newest_live_worker_repairs(repair, seconds_since_seen, is_mine):
    register_fake_worker("this")
    register_fake_worker("newer", seconds_since_seen=seconds_since_seen)
    with without_triggers():
        enqueue(lane=ORDER)

    assert bool(repair()) == is_mine


def test_a_worker_repairs_automatically(start_worker):
    with without_triggers():
        leave_mark.using(order_key="customer:7").enqueue("ran")

    worker = start_worker()

    wait_for_mark("ran")
    worker.wait_for_log("WARNING.*Released blocked jobs .* 'order:customer:7'")
