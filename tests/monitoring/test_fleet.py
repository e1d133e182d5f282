"""Drained workers, and workers of earlier releases, in problems, health checks and statistics."""

from datetime import timedelta

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue.db.monitoring import waiting_jobs
from django_pgqueue.models import Job, Worker
from django_pgqueue.monitoring import doctor
from django_pgqueue.problems import find_problems
from tests.support.helpers import backend
from tests.support.jobs import make_job, make_jobs
from tests.support.monitoring import problems, register_fake_worker, register_old_worker, run_checks

pytestmark = pytest.mark.django_db(transaction=True)


class Middleware:
    def __call__(self, context, run):
        return run()


def register_drained_worker(name="drained", **options):
    register_fake_worker(name, **options)
    Worker.objects.get(name=name).drain()


def test_a_drained_worker_serves_no_queue():
    register_drained_worker()
    register_fake_worker(excluded=["email"])
    make_job(queue_name="email", args=[1, 2], available_at=timezone.now() - timedelta(minutes=2))

    found = doctor.examine("default")

    assert [problem.kind for problem in found] == ["unserved_queue", "drained_worker", "unused_slots"]
    assert found[0].remedy == "Resume a drained worker, or start another: manage.py runworker --queue email"
    assert {queue.queue_name: queue.slots for queue in Job.objects.stats().queues} == {
        "default": 4,
        "email": 0,
        "slow": 4,
    }


def test_a_drain_fails_the_check_of_the_queues_but_not_the_probe_of_its_host():
    register_drained_worker()

    assert not run_checks()["workers"].ok
    probe = run_checks(queue_names=["email"], hostname="h")["workers"]
    assert probe.ok and "every queue is served" not in probe.message


@pytest.mark.parametrize(
    ("columns", "consequence"),
    [
        ({"expires_at": "2999-01-01T00:00Z"}, "even after they have expired"),
        ({"arg_types": {}}, "receive strings"),
        ({"timeout": 1.5}, "without their timeout"),
        ({"max_refunds": 0}, "more often than they allow"),
        ({"metadata": {"tenant": "a"}}, "without their metadata"),
    ],
)
def test_an_old_worker_is_an_error_once_a_job_needs_a_current_one(columns, consequence):
    register_old_worker()
    register_fake_worker()
    make_job()
    assert not problems("outdated_worker")

    job = make_job(**columns)

    [problem] = problems("outdated_worker")
    assert problem.severity == "error"
    assert problem.text.startswith(f"Worker 'old' runs an earlier release of django_pgqueue. Jobs such as {job.pk} ")
    assert consequence in problem.text


def test_an_old_worker_is_an_error_with_middleware(settings):
    settings.TASKS = {"default": backend(MIDDLEWARE=[f"{__name__}.Middleware"])}
    register_old_worker()

    assert "without the MIDDLEWARE" in problems("outdated_worker")[0].text


def test_jobs_that_an_old_worker_cannot_get_are_no_problem():
    register_old_worker(named=["email"])
    register_old_worker("dead", seconds_since_seen=100)
    make_job(timeout=1)
    make_job("done", queue_name="email", timeout=1, claimed_by="new:1:a")
    make_job(queue_name="email", timeout=1, backend="other")
    assert not problems("outdated_worker")

    make_job("done", queue_name="email", timeout=1, claimed_by="old:1:a")

    assert problems("outdated_worker")


def test_a_waiting_job_is_found_behind_newer_ones(monkeypatch):
    monkeypatch.setattr(waiting_jobs, "COUNT_LIMIT", 3)
    register_old_worker()
    make_job(timeout=1)
    make_jobs(5, "done")

    assert problems("outdated_worker")


def test_current_workers_cost_no_search():
    register_fake_worker()
    make_job(timeout=1)

    with CaptureQueriesContext(connection) as statements:
        assert [problem.kind for problem in find_problems()] == ["all_well"]

    assert not any("arg_types" in statement["sql"] for statement in statements)
