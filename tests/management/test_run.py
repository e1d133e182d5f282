"""``manage.py pgqueue run``: one job in the foreground."""

import asyncio
import bdb
import io
import json
import logging
import os
import signal
import subprocess
import sys
import threading
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.utils import timezone, translation

from django_pgqueue.execution.foreground import _Stopper
from django_pgqueue.models import Job
from django_pgqueue.models.managers import JobManager
from django_pgqueue.signals import worker_process_started
from django_pgqueue.testing import run_jobs
from tests.settings import database_url
from tests.support.admin.pages import locked_elsewhere
from tests.support.app import tasks
from tests.support.app.command_tasks import charge, pause_at_breakpoint
from tests.support.app.models import Mark
from tests.support.app.tasks import act, act_async, act_atomically, act_with_context, add, nothing
from tests.support.app.worker_tasks import leave_transaction_open
from tests.support.helpers import (
    PATIENCE_SECONDS,
    InThread,
    backend,
    claim_jobs,
    job_ids,
    job_trigger,
    row,
    run_sql,
    wait_until,
)
from tests.support.jobs import make_job
from tests.support.repository.documents import ROOT

pytestmark = pytest.mark.django_db(transaction=True)

TOMORROW = timezone.now().replace(microsecond=0) + timedelta(days=1)


@pytest.fixture(autouse=True)
def _keep_logging(monkeypatch):
    monkeypatch.setattr("django_pgqueue.management.subcommands.run.configure_logging", lambda level: None)


def job_that(action, task=act):
    tasks.ACTS["foreground"] = action
    return task.enqueue("foreground").job_id


def raising(error):
    def action():
        raise error

    return action


class Wrapping:
    def __call__(self, context, run):
        context.metadata["wrapped"] = True
        with transaction.atomic():
            Mark.objects.create(note="middleware")
            return run()


def test_job_runs_on_the_main_thread_as_in_a_worker(pgqueue, settings):
    def action(context):
        context.progress(3, 4)
        context.save_metadata(at_once=True)
        assert InThread(lambda: row(job_id, "status", "attempts")).result() == ("running", 1)
        return [threading.current_thread().name, translation.get_language(), len(started)]

    def on_start(**kwargs):
        started.append(kwargs)

    settings.TASKS = {"default": backend(MIDDLEWARE=[f"{__name__}.Wrapping"])}
    started = []
    worker_process_started.connect(on_start)
    other = nothing.using(priority=100).enqueue().job_id
    job_id = job_that(action, act_with_context)

    printed = pgqueue("run", job_id)

    assert printed == f"Job {job_id} is done. It returned ['MainThread', {settings.LANGUAGE_CODE!r}, 1].\n"
    assert row(job_id, "metadata", "progress__done") == ({"wrapped": True}, 3)
    assert row(other, "status") == ("pending",)
    assert (started[0]["backend"], started[0]["concurrency"], started[0]["queues"]) == ("default", 1, ())


def test_json_output_is_separate_from_what_the_task_prints(pgqueue):
    async def action():
        print("working")

    job_id = job_that(action, act_async)

    [result] = json.loads(pgqueue("run", job_id, "--json"))

    assert (result["id"], result["status"], pgqueue.errors) == (job_id, "done", "working\n")


def test_atomic_task_commits_with_its_job(pgqueue):
    pgqueue("run", job_id := job_that(lambda: Mark.objects.create(note="once").note, act_atomically))

    assert row(job_id, "status", "return_value") == ("done", Mark.objects.get().note)


def test_the_caller_keeps_its_connection_and_its_own_blocks(pgqueue, monkeypatch):
    job_id, statements = act.enqueue("query").job_id, []
    monkeypatch.setitem(tasks.ACTS, "query", Mark.objects.count)

    def note(execute, sql, *arguments):
        statements.append(sql)
        return execute(sql, *arguments)

    with connection.execute_wrapper(note):
        pgqueue("run", job_id)
        run_sql("SELECT 'later'")

    assert statements[-1] == "SELECT 'later'"


def test_transaction_that_the_task_leaves_open_fails_the_attempt(pgqueue):
    job_id, wrapper = leave_transaction_open.enqueue().job_id, connections["default"]

    pgqueue("run", job_id, code=1)

    assert connections["default"] is wrapper  # It may have the state of a block such as schema_context().
    with transaction.atomic(durable=True):
        assert row(job_id, "last_error")[0].startswith("TransactionLeftOpen")


def test_failure_is_retried_as_usual_and_opens_a_post_mortem(pgqueue, monkeypatch, settings):
    def action():
        logging.getLogger("shop").warning("Counting")
        remaining = 41 + 1
        raise ValueError(remaining // 2)

    settings.TASKS = {"default": backend(CAPTURE_LOG_LINES=5)}
    job_id = job_that(action)
    monkeypatch.setattr(sys, "stdin", io.StringIO("p remaining\nq\n"))

    printed = pgqueue("run", job_id, "--pdb", code=1)

    assert "(Pdb) 42\n" in printed
    assert f"Job {job_id} did not succeed. It is retrying, due " in printed
    assert "ValueError: 21" in pgqueue.errors
    assert row(job_id, "status", "attempts", "last_error") == ("pending", 1, "ValueError: 21")
    assert pgqueue("show", job_id).endswith(" WARNING shop: Counting\n")


@pytest.mark.parametrize("status", ["pending", "held", "failed", "cancelled"])
def test_job_that_no_worker_would_start_now_is_run(pgqueue, status):
    job = make_job(status, args=[1, 2], available_at=TOMORROW)

    pgqueue("run", job.pk, "--by", "anna")

    job.refresh_from_db()
    assert (job.status, job.return_value) == ("done", 3)
    assert {entry.by for entry in job.history_entries} == {"anna"}


def test_dead_letter_that_fails_again_is_not_retried(pgqueue):
    job = make_job("failed", task_path=charge.module_path, args=[7, "4111-1111", "hunter2"], max_attempts=5)

    assert pgqueue("run", job.pk, code=1) == f"Job {job.pk} did not succeed. It is failed.\n"

    assert "ValueError: ******** and ******** were refused" in pgqueue.errors
    assert job.failed_attempts.count() == 1


@pytest.mark.parametrize(("name", "stream"), [("", "stderr"), ("django", "stdout"), ("django_pgqueue", "stderr")])
@pytest.mark.parametrize("formatter", [None, logging.Formatter("own: %(message)s")], ids=["plain", "formatted"])
def test_log_on_the_terminal_has_no_secrets(pgqueue, monkeypatch, name, stream, formatter):
    task, logger = act.using(metadata={"token": "hunter2"}), logging.getLogger(name)
    job_id = job_that(lambda: logger.warning("Sending %s", "hunter2"), task)
    handler = logging.StreamHandler(getattr(sys, stream))
    handler.setFormatter(formatter)
    monkeypatch.setattr(logger, "handlers", [handler])

    output = pgqueue("run", job_id) + pgqueue.errors

    assert f"{'own: ' if formatter else ''}Sending ********" in output and handler.formatter is formatter


def test_log_without_a_handler_has_no_secrets(pgqueue, monkeypatch):
    task, logger = act.using(metadata={"token": "hunter2"}), logging.getLogger("shop")
    monkeypatch.setattr(logger, "propagate", False)

    pgqueue("run", job_that(lambda: logger.warning("Sending %s", "hunter2"), task))

    assert "Sending ********" in pgqueue.errors


def test_a_traceback_has_no_control_characters(pgqueue):
    pgqueue("run", job_that(raising(ValueError("\x1b[2J"))), code=1)

    assert "[2J" in pgqueue.errors and "\x1b" not in pgqueue.errors


def test_the_receivers_of_other_tasks_modules_are_connected_first(pgqueue, monkeypatch):
    def on_start(**kwargs):
        Mark.objects.create(note="started")

    monkeypatch.setattr("django_pgqueue.registry.import_task_modules", lambda: worker_process_started.connect(on_start))

    pgqueue("run", nothing.enqueue().id)

    assert worker_process_started.disconnect(on_start) and Mark.objects.exists()


def test_expired_job_does_not_start(pgqueue):
    job = make_job(args=[1, 2], expires_at=timezone.now())

    assert pgqueue("run", job.pk, code=1).endswith("It is expired.\n")


@pytest.mark.parametrize("task", [act, act_atomically], ids=["plain", "atomic"])
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, "quit"], ids=str)
def test_stopping_releases_the_job_without_using_an_attempt(pgqueue, task, stop):
    def action():
        Mark.objects.create(note="started")
        if stop == "quit":
            raise bdb.BdbQuit
        signal.raise_signal(stop)

    job_id = job_that(action, task)
    handler = signal.getsignal(signal.SIGINT)

    assert "was stopped. It is pending" in pgqueue("run", job_id, "--pdb", code=130)

    assert row(job_id, "status", "attempts") == ("pending", 0)
    assert Mark.objects.count() == (task is act)
    assert signal.getsignal(signal.SIGINT) is handler


def test_a_repeated_sigterm_does_not_interrupt_the_cleanup(pgqueue, clock):
    def action():
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            signal.raise_signal(signal.SIGTERM)
            Mark.objects.create(note="cleaned up")

    pgqueue("run", job_that(action), code=130)

    assert Mark.objects.get().note == "cleaned up"


def test_ctrl_c_ends_an_async_task_before_the_job_is_released(pgqueue):
    async def action():
        try:
            signal.raise_signal(signal.SIGINT)  # In this thread, so it doesn't end the main thread's wait.
            await asyncio.sleep(PATIENCE_SECONDS)
            await Mark.objects.acreate(note="not stopped")
        finally:
            await Mark.objects.acreate(note=(await Job.objects.aget()).status)

    job_id = job_that(action, act_async)

    pgqueue("run", job_id, code=130)

    assert (Mark.objects.get().note, *row(job_id, "status", "attempts")) == ("running", "pending", 0)


@pytest.mark.parametrize("status", ["pending", "held", "failed"])
def test_stopping_does_not_hand_a_waiting_job_to_the_workers(pgqueue, status):
    tasks.ACTS["foreground"] = raising(KeyboardInterrupt)
    job = make_job(status, task_path=act.module_path, args=["foreground"], available_at=TOMORROW)

    pgqueue("run", job.pk, code=130)

    assert Job.objects.claim("worker") == []
    job.refresh_from_db()
    assert job.status == ("pending" if status == "pending" else "held")
    assert job.status == "held" or abs(job.available_at - TOMORROW) < timedelta(minutes=2)


def test_stopped_scheduled_job_does_not_hold_up_its_order(pgqueue):
    scheduled = job_that(raising(KeyboardInterrupt), act.using(order_key="k", run_after=TOMORROW))
    pgqueue("run", scheduled, code=130)

    later = nothing.using(order_key="k").enqueue()

    assert [result.job_id for result in run_jobs()] == [later.job_id]
    assert row(scheduled, "status", "lane_state") == ("blocked", "scheduled")


@pytest.mark.system
def test_lease_is_renewed_and_a_cancelled_job_keeps_no_outcome(pgqueue, settings):
    def action(context):
        [first] = row(job_id, "lease_until")
        wait_until(lambda: row(job_id, "lease_until")[0] > first, "a renewal")
        wait_until(Job.objects.filter(pk=job_id).cancel, "the cancellation")
        wait_until(lambda: context.cancelled, "the task to notice")
        return "too late"

    settings.TASKS = {"default": backend(LEASE_SECONDS=1)}
    job_id = job_that(action, act_with_context)

    assert "the outcome was not recorded. It is cancelled." in pgqueue("run", job_id, code=1)

    assert row(job_id, "return_value") == (None,)


def test_a_failed_renewal_is_logged_and_the_job_goes_on(pgqueue, settings, caplog):
    def action():
        with job_trigger("RAISE 'not now';"):
            wait_until(lambda: f"Could not renew the lease of job {job_id}: " in caplog.text, "a failed renewal")

    settings.TASKS = {"default": backend(LEASE_SECONDS=1)}
    job_id = job_that(action)

    pgqueue("run", job_id)

    assert row(job_id, "status") == ("done",)


def test_order_is_respected_without_a_worker(pgqueue):
    first, second = job_ids(add.using(order_key="k").enqueue_many([[1, 2]] * 2))

    with pytest.raises(CommandError, match=f"Waiting for job {first} of .*pgqueue start-anyway {second}$"):
        pgqueue("run", second)
    pgqueue("run", first)
    pgqueue("run", second)

    assert set(Job.objects.values_list("status", flat=True)) == {"done"}


def test_a_refusal_leaves_a_cancelled_job_unchanged(pgqueue):
    first, *_others = tasks.report.enqueue_many([[1]] * 3)  # two may run at a time
    Job.objects.filter(pk=first).cancel()
    claim_jobs(2)
    before = Job.objects.filter(pk=first).values().get()

    with pytest.raises(CommandError, match="Waiting for one of 2 running jobs"):
        pgqueue("run", first)

    assert Job.objects.filter(pk=first).values().get() == before


def test_dependencies_are_respected_without_a_worker(pgqueue):
    first = nothing.enqueue()
    second = nothing.using(depends_on=[first]).enqueue()

    with pytest.raises(CommandError, match="0 of 1 done"):
        pgqueue("run", second.id)
    pgqueue("run", first.id)

    assert "is done" in pgqueue("run", second.id)


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"status": "done"}, "is done. To repeat it as a new job, run: manage.py pgqueue run-again"),
        ({"status": "running"}, "is running on host-a"),
        ({"task_path": "tests.support.app.tasks.gone"}, "cannot run: .* does not exist"),
    ],
)
def test_job_that_cannot_run_is_refused(pgqueue, columns, message):
    job = make_job(**columns)

    with pytest.raises(CommandError, match=message):
        pgqueue("run", job.pk)

    assert row(job.pk, "status", "claim_version") == (job.status, 0)


def test_a_refusal_suggests_a_command_for_the_same_backend(pgqueue, settings):
    settings.TASKS = {"default": backend(), "second": backend()}

    with pytest.raises(CommandError, match=r"run-again .*--backend second"):
        pgqueue("run", make_job("done", backend="second").pk, "--backend", "second")


def test_a_dead_letter_whose_key_is_taken_is_refused(pgqueue):
    _, job = (make_job(status, job_key="order:1", args=[1, 2]) for status in ("pending", "failed"))

    with pytest.raises(CommandError, match="key"):
        pgqueue("run", job.pk)


def test_a_job_that_its_dependency_cancels_is_refused_with_the_remedy(pgqueue):
    job = nothing.using(depends_on=[make_job("failed").pk], on_dependency_failure="cancel").enqueue()

    with pytest.raises(CommandError, match=f"requeue --dependencies-of {job.job_id}"):
        pgqueue("run", job.job_id)


def test_locked_job_and_open_transaction_are_refused(pgqueue):
    job = make_job(args=[1, 2])

    with locked_elsewhere(job), pytest.raises(CommandError, match="locked by another transaction"):
        pgqueue("run", job.pk)
    with transaction.atomic(), pytest.raises(CommandError, match="inside an atomic block"):
        pgqueue("run", job.pk)


def test_the_outcome_waits_for_a_lock_on_the_job(pgqueue, monkeypatch):
    settle = JobManager.settle

    def settle_while_locked(jobs, outcomes):
        monkeypatch.setattr(JobManager, "settle", settle)
        run_sql("SET lock_timeout = '20ms'")
        with locked_elsewhere(job):
            return settle(jobs, outcomes)

    monkeypatch.setattr(JobManager, "settle", settle_while_locked)
    job = Job.objects.get(pk=add.enqueue(1, 2).job_id)

    pgqueue("run", job.pk)

    assert row(job.pk, "status", "attempts") == ("done", 1)


@pytest.mark.slow
@pytest.mark.parametrize(("reply", "code", "state"), [("c", 0, ("done", 1)), ("q\ny", 130, ("pending", 0))])
def test_breakpoint_keeps_the_claim_for_longer_than_a_lease(reply, code, state):
    job_id = pause_at_breakpoint.enqueue(42).job_id
    environment = {
        "DATABASE_URL": database_url,
        "TEST_DATABASE": connection.settings_dict["NAME"],
        "LEASE_SECONDS": "1",
    }
    command = [sys.executable, "-m", "django", "pgqueue", "run", str(job_id), "--settings", "tests.settings"]

    with subprocess.Popen(
        command, cwd=ROOT, env=os.environ | environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        first = wait_until(lambda: row(job_id, "lease_until")[0] or process.poll(), "the claim")
        assert process.returncode is None
        wait_until(lambda: row(job_id, "lease_until")[0] > first + timedelta(seconds=1), "renewals")
        output, _ = process.communicate(f"p answer + 1\n{reply}\n", timeout=PATIENCE_SECONDS)

    assert "(Pdb) 43" in output
    assert (process.returncode, row(job_id, "status", "attempts")) == (code, state)


def test_a_job_in_the_middle_of_an_unchecked_backlog_is_admitted(monkeypatch):
    monkeypatch.setattr("django_pgqueue.db.limits.admission.CHECK_BATCH_SIZE", 2)
    ids = [nothing.using(order_key=f"customer:{number}").enqueue().job_id for number in range(20)]

    call_command("pgqueue", "run", ids[10], stdout=io.StringIO())

    assert row(int(ids[10]), "status") == ("done",)


def test_a_signal_that_finds_the_tasks_loop_closed_does_not_fail_the_task():
    loop, stopper = asyncio.new_event_loop(), _Stopper()
    stopper.cancel_coroutine = lambda: loop.call_soon_threadsafe(print)
    loop.close()

    stopper._on_signal(signal.SIGINT, None)

    assert stopper.is_requested
