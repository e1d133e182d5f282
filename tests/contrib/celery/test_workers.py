"""Celery tasks on real workers: crashes, shutdowns, and the same scenario on Celery's own worker."""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from signal import SIGKILL

import pytest
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from django.db import connection, transaction

from django_pgqueue.models import Job
from tests.settings import database_url
from tests.support.app.models import Mark
from tests.support.helpers import PATIENCE_SECONDS, wait_until
from tests.support.workers.process_groups import signal_group
from tests.support.workers.processes import (
    RECOVERING,
    ROOT,
    barrier,
    expire_leases,
    wait_for_mark,
    wait_for_status,
)

from .helpers import job_of, marks
from .project import tasks

pytestmark = pytest.mark.django_db(transaction=True)
slow = pytest.mark.slow


def environment(**more):
    return os.environ | {
        "DJANGO_SETTINGS_MODULE": "tests.contrib.celery.project.settings",
        "TEST_DATABASE": connection.settings_dict["NAME"],
        "DATABASE_URL": database_url,
        **more,
    }


def run(*command, **more):
    process = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=ROOT,
        env=environment(**more),
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS * 3,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


@contextmanager
def celerys_own_worker(log, **more):
    command = (
        "celery -A tests.contrib.celery.project.app worker -c 2 -Q celery,email,slow --without-mingle --without-gossip"
    )
    with log.open("w") as output:
        worker = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=ROOT,
            env=environment(**more),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield
    finally:
        signal_group(worker.pid, SIGKILL)
        worker.wait()


def end_during_outage(proxy, folder, endings, **options):
    """Let a task for each of *endings* end while the worker has no database, and wait for what follows them."""
    folder.mkdir()
    results = []
    for ending in endings:
        callback = tasks.touch.si(str(folder / f"callback of {ending}")).set(ignore_result=True)
        links = {"link_error" if ending == "failure" else "link": callback}
        results.append(tasks.wait_for_file.apply_async([str(folder), ending], **links, **options))
    wait_until(lambda: all((folder / ending).exists() for ending in endings))
    proxy.refuse()
    (folder / "end").touch()
    wait_until(lambda: not any((folder / ending).exists() for ending in endings))
    time.sleep(0.3)  # The length of the outage. Nothing shows that a connection was refused.
    proxy.forward()
    wait_until(lambda: all((folder / f"callback of {ending}").exists() for ending in endings))
    return results


@slow
def test_what_follows_a_task_is_stored_once_despite_an_outage(start_celery_worker, proxy, tmp_path):
    worker = start_celery_worker("--concurrency", "3", DATABASE_URL=proxy.url, TEST_TENANT="1")

    results = end_during_outage(proxy, tmp_path / "outage", ["success", "retry", "failure"])
    lost = proxy.drop_commit_reply("INSERT INTO django_pgqueue_job ")
    (tasks.add.si(1, 2) | tasks.note.si("next"))()
    tenant = tasks.read_tenant.delay()
    wait_until(lambda: not Job.objects.filter(finished_at=None).exists())

    assert [(each.state, job_of(each).status) for each in results] == [("SUCCESS", "done")] * 2 + [
        ("FAILURE", "failed")
    ]
    assert Job.objects.filter(task_path__endswith=".touch").count() == 3
    assert (lost.happened, marks(), Job.objects.filter(task_path__endswith=".note").count()) == (True, ["next"], 1)
    assert [line for line in worker.log.splitlines() if "ERROR" in line and "ValueError" in line] == [
        worker.wait_for_log(r".*raised unexpected: ValueError.*")[0]
    ]
    assert tenant.result == "blue"  # the session of the middleware is not released


@slow
def test_a_task_starts_after_one_round_trip(start_celery_worker, proxy):
    start_celery_worker(DATABASE_URL=proxy.url).wait_ready()

    with proxy.round_trips() as trips:
        wait_for_status(job_of(tasks.add.apply_async([1, 2], ignore_result=True)).pk, "done")

    [[start]] = [trip for trip in trips if re.search("_celery_started|celery_revocation", "".join(trip))]
    assert "_celery_started" in start and "celery_revocation" in start and "BEGIN" not in start


def test_flags_copied_from_celery_get_warnings(start_celery_worker, tmp_path):
    (tmp_path / "any_queue.py").write_text(
        "from tests.contrib.celery.project.settings import *\nTASKS['default']['QUEUES'] = []"
    )
    flags = ("--burst", "--queue", "celery,email", "--max-memory", "500000000")

    worker = start_celery_worker(*flags, "--settings", "any_queue", PYTHONPATH=str(tmp_path))

    assert worker.wait() == 0
    assert "Use --queue default." in worker.log and "--max-memory is 500000000 MB" in worker.log


@pytest.mark.rabbitmq
def test_a_scenario_has_the_same_results_on_celery_with_rabbitmq(rabbit, start_celery_worker, proxy, tmp_path):
    def observe(url, folder):
        seen = json.loads(run("tests.contrib.celery.project.scenario", TEST_BROKER_URL=url))
        with tasks.app.connection_for_write(url) as broker:  # Celery's worker can't store results in an outage
            end_during_outage(proxy, folder, ["success", "retry"], connection=broker, ignore_result=True)
        return seen | {"outage": sorted(path.name for path in folder.iterdir())}

    with tasks.app.connection_for_write(rabbit.url) as broker:
        broker.default_channel.queue_delete("celery")  # an earlier run leaves a call that is due in an hour
    with celerys_own_worker(tmp_path / "celery.log", TEST_BROKER_URL=rabbit.url, DATABASE_URL=proxy.url):
        on_celery = observe(rabbit.url, tmp_path / "celery")
    assert not Job.objects.exists()
    Mark.objects.all().delete()
    start_celery_worker("--processes", "2", DATABASE_URL=proxy.url)

    on_runworker = observe("pgqueue://", tmp_path / "runworker")

    assert on_runworker.pop("signals of the hard limit") == ["TimeLimitExceeded"]
    assert set(on_celery.pop("signals of the hard limit")) == {"TimeLimitExceeded"}  # Celery 5.7 sends it twice
    assert on_runworker == on_celery
    assert (on_celery["fork"], on_celery["throws"]) == (["SUCCESS", 2], ["FAILURE", "KeyError"])
    assert on_celery["expiry with a rate limit"] == [["SUCCESS", "sent"], False]
    assert on_celery["chord"] == ["SUCCESS", 6]
    assert on_celery["soft limit"] == ["SUCCESS", "interrupted"]
    assert on_celery["hard limit"] == ["FAILURE", "TimeLimitExceeded"]
    assert on_celery["process 1"] == ["SUCCESS", [1, ["signal"], True, True]]
    assert on_celery["terminate"] == on_celery["revoke"] == on_celery["expires"] == ["REVOKED", "TaskRevokedError"]


@slow
@pytest.mark.parametrize("ending", ["crash", "lost lease", "shutdown"])
def test_a_started_task_runs_again_only_with_acks_late(start_celery_worker, ending):
    with barrier(1):
        early, late = tasks.wait_at_barrier.delay(1), tasks.wait_at_barrier_acks_late.delay(1)
        worker = start_celery_worker("--processes", "2", "--grace", "0", BACKOFF="0")
        wait_for_mark("early")
        wait_for_mark("late")
        if ending == "crash":
            for pid in worker.children():
                os.kill(pid, SIGKILL)
        else:
            worker.stop() if ending == "shutdown" else worker.kill_all()
            expire_leases()
            start_celery_worker(**RECOVERING)
        wait_for_mark("late", 2)
    wait_until(lambda: early.ready() and late.ready())

    assert (job_of(early).status, marks(note="early")) == ("failed", ["early"])
    assert isinstance(early.result, WorkerLostError)
    assert late.get(timeout=1) is True


@slow
def test_a_task_that_must_be_killed_does_not_run_again(start_celery_worker):
    stopped = tasks.ignore_interruptions.delay()
    worker = start_celery_worker("--grace", "0")
    wait_for_mark("stubborn")

    worker.stop()

    assert (job_of(stopped).status, marks(note="stubborn")) == ("failed", ["stubborn"])


@slow
def test_after_kill_9_under_load_each_committed_call_has_run_once_or_is_a_dead_letter(start_celery_worker):
    committed = set()
    for number in range(300):
        with transaction.atomic():
            tasks.note.delay(str(number))
            transaction.set_rollback(number % 3 == 0)
        committed |= {str(number)} if number % 3 else set()

    for done in (20, 80):
        worker = start_celery_worker("--processes", "2", BACKOFF="0")
        wait_until(lambda: Mark.objects.count() >= done)  # noqa: B023
        worker.kill_all()
    expire_leases()
    start_celery_worker(**RECOVERING)
    wait_until(lambda: not Job.objects.filter(finished_at=None).exists())

    ran = marks(made_by="")
    dead = {job.args[0] for job in Job.objects.filter(status="failed")}
    assert set(ran) | dead == committed
    assert len(ran) == len(set(ran))


@slow
def test_a_worker_with_threads_warns_and_runs_beat_entries_limits_and_process_signals(start_celery_worker):
    limited = tasks.wait_at_barrier.apply_async([1], time_limit=0.3, countdown=1)
    with barrier(1):
        worker = start_celery_worker("--concurrency", "2", TEST_BEAT="1")
        wait_for_mark("tick")
        wait_for_status(job_of(limited).pk, "failed")
        wait_until(limited.ready)
    worker.stop()

    assert isinstance(limited.result, TimeLimitExceeded)
    assert "Celery tasks run in 2 threads" in worker.log
    assert marks(made_by="True")[0] == "worker_process_shutdown"


@slow
def test_the_migration_matches_the_model():
    assert "No changes" in run("django", "makemigrations", "django_pgqueue_celery", "--check", "--dry-run")
