"""Real workers enqueue one handler for each dead letter, also if the task never learns of its failure."""

import pytest

from django_pgqueue.models import Job
from tests.support.app.handler_tasks import REPAIRED, handle, work, work_async
from tests.support.app.models import Mark
from tests.support.features.monitoring import problems
from tests.support.helpers import run_sql, wait_until
from tests.support.workers.processes import RECOVERING, barrier, expire_until_recovered, wait_for_mark, wait_for_status

pytestmark = pytest.mark.django_db(transaction=True)


def assert_handled_once(job_id, error):
    wait_for_mark(f"handled {job_id} {error}")
    assert Job.objects.for_task(handle).filter(dead_letter__job_id=job_id).count() == 1


def test_a_timeout_and_a_crash(start_worker):
    timed_out, crashed = work.using(timeout=0.2).enqueue("hang").job_id, work.enqueue("crash").job_id

    start_worker("--concurrency", "1")

    assert_handled_once(timed_out, "TaskTimeout")
    assert_handled_once(crashed, "WorkerCrashed")


def test_a_lost_machine(start_worker):
    job_id = work.enqueue("hang").job_id
    lost = start_worker()
    wait_for_mark("hanging")
    lost.kill_all()

    start_worker("--queue", "email", **RECOVERING)
    expire_until_recovered(job_id)

    assert_handled_once(job_id, "ClaimExpired")


def test_a_burst_runs_the_handlers_before_it_ends(start_worker):
    job_id = work.enqueue("error").job_id
    work_async.enqueue(7)

    assert start_worker("--burst").wait() == 0

    assert set(Mark.objects.values_list("note", flat=True)) == {f"handled {job_id} KeyError", "handled 7"}
    assert Job.objects.get(task_path__endswith="handle_async").lane_limit == 1


def test_a_handler_that_is_refused_at_the_commit_is_reported_and_runs_later(start_worker):
    run_sql(
        "CREATE FUNCTION pgqueue_test_refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'Our rule.'; END$$;"
        "CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON django_pgqueue_job INITIALLY DEFERRED FOR EACH ROW"
        "  WHEN (NEW.dead_letter IS NOT NULL) EXECUTE FUNCTION pgqueue_test_refuse()"
    )
    try:
        job_id = work.enqueue("error").job_id
        worker = start_worker()
        wait_for_status(job_id, "failed")
        worker.wait_for_log("Our rule")
        assert problems("refused_handler")
        assert worker.stop() == 0
    finally:
        run_sql("DROP FUNCTION pgqueue_test_refuse CASCADE")

    run_sql("UPDATE django_pgqueue_lanecall SET due_at = now()")
    start_worker()

    assert_handled_once(job_id, "KeyError")


def test_no_handler_starts_after_its_requeue_has_committed(start_worker):
    """The handlers' worker claims and prefetches while the jobs are requeued."""
    count = 300
    with barrier(31):
        work.enqueue_many([["barrier"]] * count)
        failing = start_worker("--queue", "default", "--concurrency", "8")
    wait_until(lambda: Job.objects.filter(status="failed").count() == count, "the dead letters")
    assert failing.stop() == 0
    slots = 2
    start_worker("--queue", "email", "--concurrency", str(slots))
    wait_until(Mark.objects.exists, "the first handler")

    assert Job.objects.filter(status="failed").requeue().changed == count
    boundary = Mark.objects.create(note=REPAIRED)

    wait_until(lambda: not Job.objects.for_task(handle).filter(finished_at=None).exists(), "the handlers")
    assert Mark.objects.filter(pk__gt=boundary.pk).count() <= slots
    assert Job.objects.for_task(handle).filter(status="done").count() == Mark.objects.count() - 1
