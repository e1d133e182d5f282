"""Stored strings are escaped in suggested commands, command output and logs."""

import logging
import re
import subprocess
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.core.management.base import OutputWrapper
from django.db import connection
from django.utils import timezone

from django_pgqueue.db.controls import paused_queues
from django_pgqueue.db.limits.blocked_jobs import StalledGroup
from django_pgqueue.management.commands import runworker
from django_pgqueue.management.subcommands.base import Invocation
from django_pgqueue.models import Job, Pause, ScheduleProgress, Worker
from django_pgqueue.monitoring.doctor import examine
from django_pgqueue.problems import find_problems
from django_pgqueue.problems.blocked_jobs import stalled_groups
from django_pgqueue.worker.log_writer import LogWriter
from tests.support.app.worker_tasks import fail
from tests.support.features.monitoring import register_fake_worker
from tests.support.features.schedules import make_schedule
from tests.support.helpers import backend
from tests.support.jobs import make_attempt, make_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

HOSTILE = "a\x1b[2J\x9b\r\u202e\nFORGED"


def assert_is_text(output):
    assert not re.search("[\x1b\x9b\r\u202e]|^FORGED", output, re.MULTILINE), output


def run_remedy(problem):
    """Let a real shell split the command that *problem* suggests, and run it."""
    assert_is_text(problem.remedy)
    arguments = re.search(r"manage\.py (.*?)(\. If |$)", problem.remedy)[1]
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {arguments}"]).decode().split("\0")[:-1]
    call_command(*words)


@pytest.fixture
def started(monkeypatch):
    """The configurations of the workers that commands would have started."""
    configs = []
    monkeypatch.setattr(runworker, "_run_in_this_process", configs.append)
    return configs


@pytest.mark.system
@pytest.mark.parametrize("alias", ["default", "second one"])
@pytest.mark.parametrize("name", ["email", "acme; echo hi", "it's $(echo x) *", "--all", "ü  b\\", HOSTILE], ids=ascii)
def test_every_suggested_command_runs_and_has_its_effect(settings, monkeypatch, capsys, started, alias, name):
    settings.TASKS = {alias: backend()}
    monkeypatch.setattr(Job, "stack", lambda job: f"the stack of {job.pk}")
    now = timezone.now()
    long_ago = now - timedelta(hours=3)

    def job(status, **columns):
        return make_job(status, backend=alias, queue_name=name, task_path=name, created_at=long_ago, **columns)

    def follow(kind):
        run_remedy(next(problem for problem in examine("default") if problem.kind == kind))

    job("pending", available_at=long_ago)
    schedule = make_schedule(backend=alias, name=name)
    ScheduleProgress.objects.create(schedule=schedule, planned_for=now, next_at=long_ago)
    follow("no_worker")
    follow("failing_schedule")
    register_fake_worker("w", named=["another"], backend=alias)
    follow("unserved_queue")
    assert [(each.backend, each.queues.named) for each in started] == [(alias, ()), (alias, ()), (alias, (name,))]

    Worker.objects.update(serves={"named": [], "excluded": []}, concurrency=1)
    running = job("running", claimed_by="w:1:a/1", claimed_at=long_ago, lease_until=now + timedelta(hours=1))
    for kind in ("late_queue", "busy_worker", "long_job"):
        follow(kind)
        assert str(running.pk) in capsys.readouterr().out

    paused_queues.pause(connection, alias, name, name)
    follow("paused_queue")
    assert not Pause.objects.exists()

    make_attempt(job("failed", attempts=1), ended_at=now)
    follow("failing_task")
    for holder, status in ((job("failed").pk, "failed"), (running.pk, "running"), (None, None)):
        run_remedy(*stalled_groups([StalledGroup(name, 1, name, holder, status, name, 1.0)], alias))
    assert not Job.objects.filter(status__in=["failed", "running"])

    for kind in ("unknown_task", "unfit_job"):
        job("pending", available_at=now + timedelta(minutes=5), last_error="UnknownTask: gone")
        follow(kind)
        assert not Job.objects.exclude(status="cancelled")


def test_suggested_commands_work_for_new_project_and_removed_queue(started):
    run_remedy(*find_problems())
    register_fake_worker(named=["default", "email", "slow"])
    make_job(queue_name="removed")
    paused_queues.pause(connection, "default", "removed", "anna")

    for kind in ("paused_queue", "unserved_queue"):
        run_remedy(next(problem for problem in find_problems() if problem.kind == kind))

    assert [config.queues.serves("removed") for config in started] == [True, True]


@pytest.mark.system
@pytest.mark.parametrize("flags", [[], ["--json"]])
@pytest.mark.parametrize("command", ["health", "list", "show", "stats", "doctor", "schedules", "pause", "resume email"])
def test_no_command_prints_control_characters(capsys, command, flags):
    job = make_job("failed", attempts=1, queue_name=HOSTILE, task_path=HOSTILE, last_error=HOSTILE, args=[HOSTILE])
    make_attempt(job, worker=HOSTILE, error_class=HOSTILE, traceback="a\x1b\r\nb", ended_at=timezone.now())
    register_fake_worker(HOSTILE, seconds_since_loop=100)
    make_schedule(name=HOSTILE)
    paused_queues.pause(connection, "default", "email", HOSTILE, HOSTILE)
    paused_queues.report_outage(connection, "default", HOSTILE, HOSTILE)
    words = {"health": ["pgqueue_health"], "show": ["pgqueue", "show", job.pk]}.get(command)

    try:
        with suppress(SystemExit):
            call_command(*words or ["pgqueue", *command.split()], *flags)
    except CommandError as error:
        print(error)

    output = "".join(capsys.readouterr())
    assert "FORGED" in output
    assert_is_text(output)


def test_only_multiline_output_keeps_line_breaks():
    output = OutputWrapper(StringIO())
    command = Invocation(None, {"json": False}, output, output)

    command.print(HOSTILE)
    command.note(HOSTILE)
    command.print_rows([{"text": "\x1b[2J\nsecond line"}], multiline=True)

    assert_is_text(output.getvalue())
    assert output.getvalue().splitlines()[3:] == ["second line"]


def test_worker_log_has_no_control_characters(start_worker):
    fail.enqueue(HOSTILE)
    Job.objects.update(max_attempts=1)

    worker = start_worker("--burst")

    assert worker.wait() == 0
    assert "Traceback" in worker.log
    assert_is_text(worker.log)


def test_log_records_have_no_control_characters(caplog):
    with LogWriter().writing():
        logging.getLogger("django_pgqueue").error(
            "Job %d: %s", 7, HOSTILE, exc_info=ValueError("\x1b[2J"), extra={"queue_name": HOSTILE}
        )

    [record] = caplog.records
    assert record.msg == "Job %d: %s"
    assert_is_text(logging.Formatter("%(queue_name)s %(message)s").format(record))
