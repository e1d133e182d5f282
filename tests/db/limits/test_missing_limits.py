"""No worker starts a job without its task's limits. Handlers and jobs from SQL are inserted without them."""

import json
from dataclasses import replace
from datetime import date

import pytest
from django.db import connection

from django_pgqueue.db.limits import updates
from django_pgqueue.models import Job
from tests.support.app.deployed_tasks import call_marked_service, call_service, call_service_for, call_tenants_service
from tests.support.app.models import Mark
from tests.support.database.reads import rows_read_by
from tests.support.database.rows import HOUR, ago, from_now, update
from tests.support.features.limits import TWO
from tests.support.features.monitoring import register_fake_worker
from tests.support.helpers import claim_one, row, run_sql, wait_until
from tests.support.jobs import TASK_PATH, enqueue, enqueue_jobs, member
from tests.support.projects.tenant_packages import tenant_schemas
from tests.support.workers.processes import barrier, wait_for_mark, wait_for_status

pytestmark = pytest.mark.django_db(transaction=True)

GATE = 62
BEFORE_THE_KEY = replace(call_service_for, max_running=None, limit_key=None)


def enqueue_in_sql(task, *args, count=1):
    statement = "SELECT pgqueue_enqueue(%s, %s::jsonb) FROM generate_series(1, %s)"
    return [job_id for (job_id,) in run_sql(statement, [task.module_path, json.dumps(args), count])]


def statuses():
    return sorted(Job.objects.values_list("status", flat=True))


@pytest.fixture
def newer_worker(transactional_db):
    """A live worker that claims nothing, and is newer than any that the test starts."""
    register_fake_worker("newer")
    run_sql("UPDATE django_pgqueue_worker SET started_at = %s, seen_at = %s", [from_now(HOUR), from_now(120)])


@pytest.mark.parametrize("limits", [{"max_running": 1}, {"order_key": "{note}"}, {"rate_limit": "1/h"}], ids=str)
@pytest.mark.parametrize("source", ["sql", "other code"])
def test_a_worker_that_is_not_the_newest_adds_them(start_worker, newer_worker, limits, source):
    if source == "sql":
        enqueue_in_sql(call_service, source, GATE, count=6)
    else:
        call_service.enqueue_many([[source, GATE]] * 6)

    with barrier(GATE):
        worker = start_worker("--concurrency", "4", DEPLOYED_LIMITS=json.dumps(limits))
        wait_for_mark(source)
        wait_until(lambda: statuses() == ["blocked"] * 5 + ["running"], "the others to be blocked")

        assert Mark.objects.count() == 1
    assert "Applied" not in worker.log


@pytest.mark.parametrize("is_newest", [True, False])
def test_a_worker_adds_them_to_a_backlog_from_sql_without_claiming_each_job(start_worker, request, is_newest):
    if not is_newest:
        request.getfixturevalue("newer_worker")
    enqueue_in_sql(call_service, "sql", GATE, count=1200)

    with barrier(GATE):
        start_worker("--concurrency", "1" if is_newest else "2", DEPLOYED_LIMITS=json.dumps({"max_running": 1}))
        wait_until(lambda: not Job.objects.filter(lane=None).exists(), "all jobs to have the limit")

        assert Job.objects.filter(claim_version=0).count() > 600
        Job.objects.cancel()


def test_a_key_is_computed_from_the_typed_arguments(start_worker):
    job_id = BEFORE_THE_KEY.enqueue(date(2026, 1, 1), GATE).job_id

    start_worker()

    wait_for_status(job_id, "done")
    assert row(job_id, "lane", "lane_limit") == ("limit:2026-01-01", 1)


def test_a_job_from_sql_fails_unstarted_if_its_key_cannot_be_computed(start_worker):
    [job_id] = enqueue_in_sql(call_service_for, "2026-01-01", GATE)
    update(job_id, max_attempts=1)

    start_worker()

    wait_for_status(job_id, "failed")
    attempt = Job.objects.get().failed_attempts.get()
    assert attempt.error_class == "builtins.AttributeError"
    assert "its order_key or limit_key could not be computed" in attempt.traceback
    assert not Mark.objects.exists()


def test_a_job_from_sql_is_retried_until_its_key_can_be_computed(start_worker):
    [job_id] = enqueue_in_sql(call_marked_service)
    update(job_id, max_attempts=1000)
    start_worker()
    wait_until(Job.objects.get().failed_attempts.exists, "the key function to fail")

    Mark.objects.create(note="crm")

    wait_for_status(job_id, "done")
    assert Job.objects.get().lane == "limit:crm"


def test_a_key_function_runs_in_the_schema_of_the_job(start_worker, tmp_path):
    (tmp_path / "with_tenants.py").write_text(
        "from tests.settings import *\nDATABASES['default']['ENGINE'] = 'tests.combinations.tenant_backend'"
    )
    ids = enqueue_in_sql(call_tenants_service, count=3)
    update(ids[0], metadata={"tenant": "blue"})  # A handler has the metadata of its dead letter.
    update(ids[1], metadata={"tenant": "green"})

    with tenant_schemas():
        start_worker(DJANGO_SETTINGS_MODULE="with_tenants", PYTHONPATH=str(tmp_path)).wait_ready()
        wait_until(lambda: statuses() == ["done"] * 3, "the jobs to run")

    assert [Job.objects.get(pk=pk).lane for pk in ids] == ["limit:blue", "limit:green", "limit:public"]


def test_a_job_to_which_enqueue_gave_no_key_runs_although_the_function_fails_in_the_worker(start_worker):
    job_id = BEFORE_THE_KEY.enqueue("no date", GATE).job_id

    start_worker()

    wait_for_status(job_id, "done")


def test_the_next_jobs_are_the_due_ones_of_the_same_task_and_range_that_have_no_group():
    enqueue()
    claimed = claim_one()
    update(enqueue(), available_at=ago(HOUR))
    enqueue(queue_name="other"), enqueue(priority=1), enqueue(run_after=from_now(HOUR))
    member(TWO, "pending", task_path=TASK_PATH, available_at=from_now(0))
    enqueue(task_path="another.task")
    first, second, _ = enqueue_jobs(3)

    assert updates.next_without_limits(connection, claimed, 4) == [first, second]


@pytest.mark.parametrize("run_after", [None, from_now(24 * HOUR)], ids=["due", "scheduled"])
def test_finding_the_next_jobs_reads_no_backlog(run_after):
    enqueue()
    claimed = claim_one()
    enqueue_jobs(2000, task_path="another.task", run_after=run_after)
    run_sql("ANALYZE django_pgqueue_job")

    assert rows_read_by(lambda: updates.next_without_limits(connection, claimed, 50)) < 100
