"""Typed values, expiry, timeouts, metadata and dependencies together, on a real worker."""

from decimal import Decimal
from uuid import uuid4

import pytest

from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.models import Job
from tests.support.app import option_tasks as tasks
from tests.support.helpers import row

pytestmark = pytest.mark.django_db(transaction=True)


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
