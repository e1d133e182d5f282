"""A job with one attempt starts once. What would refund another job's attempt makes it a dead letter."""

import pytest

from django_pgqueue import Quota
from django_pgqueue.core.outcomes import Failed, Released
from django_pgqueue.execution.connections.connection_limit import NoConnection
from django_pgqueue.models import Job
from tests.support.app import quota_tasks, tasks
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import be_stuck, leave_mark, mark_and_wait_for
from tests.support.database.roles import worker_role as worker_role
from tests.support.helpers import row, run_sql, wait_until
from tests.support.workers.processes import OFTEN, PipeControlledJob, barrier, wait_for_mark, wait_for_status
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True)


def test_a_deploy_makes_it_a_dead_letter(start_worker):
    """The child reports the job that it can interrupt, and the supervisor reports the other."""
    with barrier(25):
        be_stuck.using(max_attempts=1).enqueue("stuck")
        mark_and_wait_for.using(max_attempts=1).enqueue("querying", 25)
        worker = start_worker("--grace", "0")
        wait_for_mark("stuck")
        wait_for_mark("querying")

        assert worker.stop() == 0

    assert list(Job.objects.values_list("status", "attempts")) == [("failed", 1)] * 2
    assert "returned to the queue" not in worker.log and worker.log.count("ERROR") >= 2


def test_a_deploy_returns_it_only_from_the_wait_for_a_quota_that_may_snooze_it(start_worker):
    hourly = {"name": "api", "rate": "24/day"}
    Quota(**hourly).acquire()
    may_snooze = quota_tasks.acquire.enqueue(hourly | {"max_wait": "1d"})
    never_snoozes = quota_tasks.acquire.enqueue(hourly | {"max_wait": None})
    worker = start_worker("--grace", "1800")
    booked_hours = "SELECT round(date_part('epoch', free_at - now()) / 3600) FROM django_pgqueue_quotastate"
    wait_until(lambda: run_sql(booked_hours) == [(3,)], "both reservations")

    assert worker.stop() == 0

    assert row(may_snooze.job_id, "status", "attempts") == ("pending", 0)
    assert row(never_snoozes.job_id, "status", "attempts") == ("failed", 1)


def test_a_refused_login_fails_it_and_still_stops_the_claims(start_worker, worker_role, tmp_path):
    worker = start_worker(DATABASE_URL=worker_role.url, **OFTEN).wait_ready()
    PipeControlledJob(tmp_path)  # The control loop has logged in.
    wait_until(lambda: run_sql("SELECT 1 FROM django_pgqueue_worker"), "the worker's report")
    worker_role.alter("NOLOGIN")

    job_id = leave_mark.using(max_attempts=1).enqueue("refused").job_id

    worker.wait_for_log("Claiming no jobs until a login works")
    wait_for_status(job_id, "failed")
    assert "not permitted to log in" in row(job_id, "last_error")[0]
    assert not Mark.objects.filter(note="refused").exists()


@pytest.mark.parametrize(("max_attempts", "expected"), [(1, Failed), (2, Released)])
def test_a_database_fault_is_refunded_only_if_the_task_has_asked_for_more_attempts(make_slots, max_attempts, expected):
    def action(context):
        context.update_job(max_attempts=max_attempts)
        raise NoConnection("No connection became available.")

    job = submit(make_slots(2), action, tasks.act_with_context.using(max_attempts=1))

    assert type(ended(job).outcome) is expected
