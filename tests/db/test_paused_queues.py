"""Paused queues: no job starts, running jobs continue, and every operator who paused a queue must resume it."""

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.tasks import task_backends

from django_pgqueue.db.controls import paused_queues
from django_pgqueue.models import Job, Pause
from django_pgqueue.monitoring import health
from django_pgqueue.worker.ipc.protocol import RefreshPauses
from tests.support.app.models import Mark
from tests.support.database.rows import ago, unchanged
from tests.support.helpers import run_sql, wait_until
from tests.support.jobs import enqueue, enqueue_jobs, new_job
from tests.support.workers.processes import PipeControlledJob

pytestmark = pytest.mark.django_db(transaction=True)


def pause(queue_name="email", by="anna", **options):
    return paused_queues.pause(connection, "default", queue_name, by, **options)


def resume(queue_name="email", by=None):
    return paused_queues.resume(connection, "default", queue_name, by)


def are_acknowledged():
    return all(each.heeded_by for each in Pause.objects.all())


def leave_mark(note, queue_name="email"):
    """Enqueue a job that leaves a mark."""
    args = f'["{note}"]'
    return Job.objects.enqueue(
        new_job(task_path="tests.support.app.worker_tasks.leave_mark", args=args, queue_name=queue_name)
    ).id


def test_no_job_of_a_paused_queue_starts_until_it_is_resumed(start_worker):
    """Also on a worker that knows the queue, polls rarely and is idle."""
    start_worker(POLL_SECONDS="3600").wait_ready()
    leave_mark("before")
    wait_until(lambda: Mark.objects.filter(note="before").exists(), "the queue to be known")

    pause()
    wait_until(are_acknowledged, "the worker to hear of it")
    jobs = [leave_mark("meanwhile") for _ in range(3)]
    leave_mark("elsewhere", "default")
    wait_until(lambda: Mark.objects.filter(note="elsewhere").exists(), "a job of another queue")
    assert set(Job.objects.filter(pk__in=jobs).values_list("status", "attempts")) == {("pending", 0)}

    resume()
    wait_until(lambda: Mark.objects.filter(note="meanwhile").count() == 3, "the jobs to run")


def test_running_jobs_continue_and_unstarted_ones_are_released(start_worker, tmp_path):
    start_worker("--concurrency", "1").wait_ready()
    running = PipeControlledJob(tmp_path)
    waiting = [enqueue() for _ in range(20)]

    pause("default")
    wait_until(are_acknowledged, "the worker to hear of it")
    running.finish()

    wait_until(lambda: Job.objects.get(pk=running.id).status == "done", "the running job to end")
    running.assert_ran_once()
    assert set(Job.objects.filter(pk__in=waiting).values_list("status", "attempts")) == {("pending", 0)}


def test_prefetched_jobs_are_released_immediately(make_driver, monkeypatch):
    driver = make_driver()
    driver.expect_short_jobs()
    enqueue_jobs(20)
    driver.run_until(lambda: len(driver.claims_in_flight) == 20)
    running = {driver.begin_task(interrupt=lambda reason: None) for _ in range(4)}

    pause("default")
    driver.child.obey(RefreshPauses())
    driver.run_until(lambda: driver.claims_in_flight == running)

    assert Job.objects.filter(status="pending", attempts=0).count() == 16


def test_a_worker_that_starts_while_a_queue_is_paused_begins_none_of_its_jobs(start_worker):
    pause()
    paused = leave_mark("paused")
    leave_mark("free", "default")

    start_worker()

    wait_until(lambda: Mark.objects.filter(note="free").exists(), "a job of another queue")
    wait_until(are_acknowledged, "the worker to say that it has heard")
    assert Job.objects.get(pk=paused).status == "pending"


def test_a_burst_ends_without_the_jobs_of_a_paused_queue(start_worker):
    pause()
    paused = leave_mark("paused")
    free = leave_mark("free", "default")

    assert start_worker("--burst").wait() == 0

    assert [Job.objects.get(pk=job).status for job in (paused, free)] == ["pending", "done"]


def test_queue_runs_once_all_pauses_are_resumed_or_expired(start_worker):
    start_worker().wait_ready()
    pause(by="anna")
    pause(by="ben", seconds=3600)
    wait_until(are_acknowledged, "the worker to hear of it")
    job = leave_mark("late")

    resume(by="anna")
    leave_mark("free", "default")
    wait_until(lambda: Mark.objects.filter(note="free").exists(), "a job of another queue")
    assert Job.objects.get(pk=job).status == "pending"

    run_sql("UPDATE django_pgqueue_pause SET until = clock_timestamp()")
    wait_until(lambda: Job.objects.get(pk=job).status == "done", "the end of the last pause")


def test_second_pause_by_the_same_operator_replaces_the_first():
    pause(seconds=60)
    Pause.objects.update(paused_at=ago(3_600), heeded_by=["worker"])

    pause(note="provider is down")

    [held] = Pause.objects.all()
    assert (held.note, held.until) == ("provider is down", None)
    assert held.heeded_by == [] and held.paused_at > ago(600)
    assert resume() == 1


def test_very_long_pause_does_not_affect_other_queues(start_worker):
    """Every worker reads the end time, which must fit in a datetime."""
    pause(seconds=1e12)
    job = enqueue()

    assert start_worker("--burst").wait() == 0

    assert Job.objects.get(pk=job).status == "done"


def test_a_pause_until_infinity_has_no_end():
    """It can be written in SQL. A datetime cannot represent it, and children read all pauses before they claim."""
    pause()
    run_sql("UPDATE django_pgqueue_pause SET until = 'infinity'")

    [found] = paused_queues.pauses(connection, "default")

    assert found.until is None


# ---- the management command and monitoring


def test_a_queue_is_paused_and_resumed_from_a_shell(pgqueue):
    output = pgqueue("pause", "email", "--for", "2h", "--note", "provider is down", "--by", "anna")

    held = Pause.objects.get()
    assert output.startswith("'email' has been paused by anna since ") and output.endswith(": provider is down\n")
    assert (held.until - held.paused_at).total_seconds() == pytest.approx(7_200, abs=1)
    with pytest.raises(CommandError, match=r"ben has not paused 'email'.*by anna.*--everybody"):
        pgqueue("resume", "email", "--by", "ben")
    assert pgqueue("resume", "email", "--by", "anna") == "No queue is paused.\n"


def test_multiline_note_is_printed_on_one_line(pgqueue):
    """The admin has a text area for it, and monitoring parses `pgqueue_health` line by line."""
    pause(note="provider is down\r\nsee ticket 7")

    assert pgqueue("pause").endswith(": provider is down see ticket 7\n")


@pytest.mark.parametrize("arguments", [["pause", "mail"], ["pause", "email", "--for", "soon"], ["resume", "email"]])
def test_invalid_arguments_are_rejected(pgqueue, arguments):
    with pytest.raises(CommandError):
        pgqueue(*arguments)

    assert not Pause.objects.exists()


def test_a_paused_queue_raises_no_alarm():
    run_sql(
        "INSERT INTO django_pgqueue_worker (name, hostname, process_id, backend, queues, serves, concurrency,"
        " started_at, seen_at, turned_at) VALUES ('w', 'h', 1, 'default', '*',"
        """ '{"named": [], "excluded": []}', 4, now(), now(), now())"""
    )
    enqueue(queue_name="email")
    run_sql("UPDATE django_pgqueue_job SET available_at = now() - interval '1 day'")
    scope = health.Scope.for_backend(task_backends["default"])
    assert not all(check.ok for check in health.run_checks(scope))

    pause(note="provider is down")

    checks = {check.name: check for check in health.run_checks(scope)}
    assert all(check.ok for check in checks.values())
    assert "'email' has been paused by anna" in checks["paused"].message


def test_the_pauses_of_other_backends_and_queues_are_left_alone():
    foreign = paused_queues.pause(connection, "other", "email", "anna")
    pause("email")
    pause("slow")
    pause("ended", seconds=-1)

    with unchanged(foreign, model=Pause):
        resume("email")
        for _ in range(2):
            paused_queues.acknowledge(connection, "default", "worker")

    assert [each.queue_name for each in paused_queues.pauses(connection, "default")] == ["slow"]
    assert Pause.objects.get(queue_name="slow").heeded_by == ["worker"]


@pytest.mark.parametrize("change", [{}, {"backend": "other"}, {"queue_name": "slow"}, {"paused_by": "anna"}])
def test_a_probe_is_taken_only_for_an_outage_of_that_queue(change):
    paused_queues.report_outage(connection, "default", "email", "down")
    Pause.objects.update(probe_at=ago(60), **change)

    assert paused_queues.take_probe(connection, "default", "email") == (not change)


def test_a_pause_may_be_longer_than_any_date_and_a_long_reason_is_cut():
    pause("email", seconds=1e300)
    paused_queues.report_outage(connection, "default", "slow", "x" * 10_000)

    by_hand, outage = sorted(map(str, paused_queues.pauses(connection, "default")))

    assert "paused by anna" in by_hand and not by_hand.endswith(": ")
    assert "paused by an outage" in outage and len(outage) < 1_000


@pytest.mark.parametrize(("name", "message"), [("slow", r"has not paused 'slow'\.$"), ("nowhere", "QUEUES")])
def test_resuming_the_wrong_queue_does_not_suggest_removing_another_pause(name, message):
    pause("email")

    with pytest.raises(CommandError, match=message):
        call_command("pgqueue", "resume", name)
