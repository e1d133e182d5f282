"""Real workers, started through the launcher of a virtual environment."""

import os
import signal
import socket
import sys
from contextlib import closing
from http.client import HTTPConnection
from io import StringIO

import pytest
from console import wait_until
from django.core.management import CommandError, call_command
from shop import tasks

from django_pgqueue.models import Job, JobAttempt, Schedule, Worker


def finished(result):
    return wait_until(Job.objects.filter(pk=result.id).exclude(finished_at=None).first)


def outcomes(result):
    return [attempt.outcome for attempt in JobAttempt.objects.filter(job=result.job_id)]


def test_reload_survives_a_syntax_error_at_the_start_and_later(manage, site):
    models = site / "shop/models.py"
    models.write_text("VERSION =")
    worker = manage("runworker", "--concurrency=4", "--reload")
    worker.wait_for("Waiting for a code change")

    models.write_text("VERSION = 2")
    for step in ("Watching for code changes", " starting: ", "is ready"):  # Each starts a process.
        worker.wait_for(step)
    assert finished(tasks.describe.enqueue()).return_value == [sys.prefix, 2]
    models.write_text("VERSION =")
    worker.wait_for("Waiting for a code change", 2)
    models.write_text("VERSION = 30")
    for step in (" starting: ", "is ready"):
        worker.wait_for(step, 2)
    assert finished(tasks.describe.enqueue()).return_value == [sys.prefix, 30]
    worker.press_ctrl_c()

    assert worker.wait() == 0
    assert worker.log.count(" stopped.") == 2 and "immediately" not in worker.log


@pytest.mark.parametrize("flags", ["--concurrency=1 --max-jobs=4", "--processes=2 --preload", "--preload all"])
def test_a_burst_runs_every_kind_of_task(manage, flags):
    first = [tasks.plain.enqueue("sync"), tasks.coroutine.enqueue("async"), tasks.atomic_with_retry.enqueue("atomic")]
    tasks.plain.using(depends_on=first, priority=10).enqueue("dependent")
    tasks.from_celery.delay("celery")
    described = tasks.describe.enqueue()

    worker = manage("runworker", "--burst", "--concurrency=4", *flags.split())

    assert worker.wait() == 0
    assert sorted(tasks.marks()) == ["async", "atomic", "celery", "dependent", "sync"]
    assert [note for note in tasks.marks() if note != "celery"][-1] == "dependent"
    assert finished(described).return_value[0] == sys.prefix != sys.base_prefix
    assert sum(each.done for each in Job.objects.stats().tasks) == 6
    assert r"shop\tasks.py:" in worker.log and "Traceback" not in worker.log
    assert worker.log.count("Ignoring --preload: it requires Linux") == ("--preload" in flags)


def test_the_health_port_answers(manage):
    def status():
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/ready")
            with connection.getresponse() as response:
                return response.status

    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    worker = manage("runworker", "--concurrency=4", f"--health-port={port}")
    worker.wait_for("is ready")

    wait_until(lambda: status() == 200)
    worker.press_ctrl_c()
    assert worker.wait() == 0


def test_a_worker_obeys_limits_and_schedules_and_recovers_from_a_crash(manage):
    Schedule.for_task(tasks.describe, name="often", every=1).save()
    manage("runworker", "--concurrency=4", "--processes=2").wait_for("is ready", 2)

    limited = [tasks.limited.enqueue() for _ in range(4)]
    assert {finished(each).status for each in limited} == {"done"}
    assert tasks.marks() == ["start", "end"] * 4
    wait_until(lambda: Job.objects.filter(task_path__endswith="describe", status="done").count() > 1)
    crashing = tasks.crash_once.enqueue()
    assert (finished(crashing).status, outcomes(crashing)) == ("done", ["crashed"])


def test_timeouts_stop_tasks_and_say_where_they_were(manage):
    calls = [(tasks.wait_for, "never"), (tasks.slow_query,), (tasks.slow_coroutine,), (tasks.hang,)]
    results = [task.using(timeout=3, max_attempts=1).enqueue(*arguments) for task, *arguments in calls]

    manage("runworker", "--concurrency=4", "--grace=2")

    for result in results:
        assert (finished(result).status, outcomes(result)) == ("failed", ["timeout"])
        assert f"in {result.task.name}" in JobAttempt.objects.get(job=result.job_id).traceback
    assert r"shop\tasks.py:" in finished(results[-1]).last_error
    assert tasks.marks() == ["waiting", "cleaned"]
    assert finished(tasks.describe.enqueue()).status == "done"


def test_a_running_job_shows_its_stack_and_can_be_cancelled(manage):
    worker = manage("runworker", "--concurrency=1")
    worker.wait_for("is ready")
    result = tasks.wait_for.using(timeout="100d").enqueue("never")
    wait_until(tasks.marks)

    for stack in (StringIO(), StringIO()):
        call_command("pgqueue", "stack", result.id, stdout=stack)
        assert stack.getvalue().count("in wait_for\n") == 1
    wait_until(lambda: not Job.objects.all().cancel().busy)  # A heartbeat locks the rows.

    assert finished(tasks.plain.enqueue("next")).status == "done"
    assert tasks.marks() == ["waiting", "cleaned", "next"]
    assert "Traceback" not in worker.log


@pytest.mark.parametrize(("presses", "code", "job"), [(1, 0, ("done", 1)), (2, 3, ("pending", 0))])
def test_ctrl_c_lets_a_job_finish_and_a_second_one_releases_it(manage, presses, code, job):
    tasks.wait_for.enqueue("go on")
    worker = manage("runworker", "--concurrency=4", "--grace=600")
    worker.wait_for("is ready")
    wait_until(tasks.marks)

    worker.press_ctrl_c()
    worker.wait_for("Stopping:")
    if presses == 1:
        tasks.mark("go on")
    else:
        worker.press_ctrl_c()

    assert worker.wait() == code
    assert Job.objects.values_list("status", "attempts").get() == job
    assert "Traceback" not in worker.log


def test_the_child_of_a_killed_supervisor_finishes_its_job_and_claims_no_other(manage):
    running = tasks.wait_for.enqueue("go on")
    worker = manage("runworker", "--concurrency=1")
    wait_until(tasks.marks)
    waiting = tasks.plain.enqueue("too late")

    os.kill(wait_until(Worker.objects.first).process_id, signal.SIGTERM)
    wait_until(lambda: "The supervisor has exited" in worker.log)
    tasks.mark("go on")

    assert finished(running).status == "done"
    assert Job.objects.get(pk=waiting.id).status == "pending"  # It would be claimed in the same transaction.


@pytest.mark.parametrize("flag", ["--max-memory", "--health-file"])
def test_a_flag_for_production_is_refused(flag):
    with pytest.raises(CommandError, match=f"{flag} is not available on Windows"):
        call_command("runworker", flag, "500")
