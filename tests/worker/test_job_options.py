"""Typed values, expiry, timeouts, metadata and dependencies together, on a real worker."""

from decimal import Decimal
from uuid import uuid4

import pytest

from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.models import Job
from tests.support.app import option_tasks as tasks
from tests.support.app.worker_tasks import leave_mark, mark_and_wait_for
from tests.support.helpers import row
from tests.support.workers.processes import barrier, wait_for_mark, wait_for_status

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.system
def test_the_worker_that_finishes_a_watched_job_releases_its_dependent_without_a_scan(make_driver, monkeypatch):
    dependent = tasks.step.using(depends_on=tasks.step.enqueue()).enqueue()
    driver = make_driver()
    while not Job.objects.filter(status="running", is_watched=True).exists():
        driver.run_once()
    monkeypatch.setattr(driver.claimer.admission_checker, "learn", lambda scanned: None)

    driver.finish_all()
    for _ in range(3):
        driver.run_once()

    assert row(dependent.id, "status") == ("running",)


@pytest.mark.slow
def test_options_in_combination(start_worker):
    values = [uuid4(), Decimal("1.50")]
    parts = [tasks.aecho.enqueue(values[0]), tasks.atomic_echo.using(order_key="k").enqueue(values[1])]
    slow = tasks.sleep.using(timeout=0.2, max_attempts=1).enqueue()
    held = tasks.step.using(expires=0.5, job_key="k").enqueue()
    Job.objects.filter(pk=held.id).hold()
    collected = tasks.collect.using(depends_on=[*parts, slow, held], on_dependency_failure="run").enqueue()
    cancelled = tasks.step.using(depends_on=held, on_dependency_failure="cancel").enqueue()
    resumed = tasks.resume.using(depends_on=collected, metadata={"kept": 1}).enqueue()

    worker = start_worker("--concurrency", "2")

    assert resumed.wait(timeout=90).return_value == {"kept": 1, "rounds": 3}
    assert collected.wait().return_value == [*values, None, None]
    assert slow.wait().errors[0].exception_class is TaskTimeout
    assert (held.wait().cancel_reason, cancelled.wait(timeout=90).cancel_reason) == ("expired", "dependency")
    assert worker.stop() == 0
    assert sum(queue.expired for queue in Job.objects.stats().queues) == 1


@pytest.mark.guarantee("Jobs that wait for others")
def test_a_fan_in_starts_after_its_last_dependency(start_worker):
    with barrier(81) as lock:
        quick, slow = leave_mark.enqueue("quick"), mark_and_wait_for.enqueue("slow", 81)
        total = leave_mark.using(depends_on=[quick, slow]).enqueue("total")
        start_worker()
        wait_for_status(quick.job_id, "done")
        wait_for_mark("slow")
        assert row(total.job_id, "status") == ("blocked",)

        lock.release()

    wait_for_status(total.job_id, "done")
    assert row(total.job_id, "started_at") >= row(slow.job_id, "finished_at")
