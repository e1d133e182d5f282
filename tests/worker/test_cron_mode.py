"""A site that runs only ``runworker --burst --schedules``, from cron."""

from datetime import datetime, timedelta
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db.models import F
from django.utils import timezone

from django_pgqueue.models import Job, ScheduleProgress, Worker
from django_pgqueue.problems import find_problems
from django_pgqueue.worker.maintenance.burst_scheduler import DECLARATION_SECONDS
from django_pgqueue.worker.maintenance.routines import Unfinished
from tests.support.app.cancel_tasks import endless
from tests.support.features.monitoring import make_due_since, run_checks
from tests.support.features.schedules import (
    MINUTE,
    RARELY_SECONDS,
    SchedulingWorker,
    jobs,
    make_schedule,
    make_tick,
    progress,
)
from tests.support.helpers import backend, claim_one, row
from tests.support.jobs import enqueue
from tests.support.workers.maintenance import stepped_maintenance

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

TASKS = """
import os
from django_pgqueue import schedule, task

@schedule(every="1d", tick_argument="day")
@task(queue_name="email")
def report(day): ...

@task(takes_context=True, job_key="import", backoff="1h")
def fragile(context):
    if context.attempt == 1:
        os.kill(os.getppid(), 9)
        os.kill(os.getpid(), 9)
    if context.attempt == 2:
        raise ConnectionError
"""


def kinds():
    return [problem.kind for problem in find_problems()]


def test_a_site_survives_a_killed_run_and_runs_every_tick_and_retry_once(start_worker, tmp_path):
    (tmp_path / "nightly").mkdir()
    (tmp_path / "nightly/__init__.py").touch()
    (tmp_path / "nightly/tasks.py").write_text(TASKS)
    environment = {"MORE_APPS": "nightly", "MORE_APPS_PATH": str(tmp_path), "RECOVER_AT_ONCE": "1"}

    def cron():
        """Let three days pass, and start a run."""
        days = timedelta(days=3)
        ScheduleProgress.objects.update(next_at=F("next_at") - days)
        Job.objects.filter(finished_at=None).update(
            lease_until=F("lease_until") - days, available_at=F("available_at") - days
        )
        Worker.objects.update(seen_at=F("seen_at") - days)
        worker = start_worker("--burst", "--schedules", "--interval", "3d", **environment)
        return worker.wait(), worker.log

    assert cron()[0] == 0
    assert kinds() == ["all_well"]
    job_id = enqueue(task_path="nightly.tasks.fragile", args="[]", job_key="import", priority=1)

    assert cron()[0] == -9
    assert row(job_id, "status") == ("running",)
    Job.objects.exclude(pk=job_id).delete()  # the kill may or may not have come before its ticks
    make_tick("nightly.tasks.report", ago=timedelta(days=-1))

    for attempts, status in [(1, "pending"), (2, "pending"), (3, "done")]:  # recovered, failed, done
        code, log = cron()
        assert (code, row(job_id, "attempts", "status")) == (0, (attempts, status)), log
        reports = list(jobs().exclude(pk=job_id))
        days = [datetime.fromisoformat(job.kwargs["day"]) for job in reports]
        assert [later - earlier for earlier, later in pairwise(days)] == [timedelta(days=1)] * 2
        assert {job.status for job in reports} == {"done"}
        assert all(earlier.finished_at < later.created_at for earlier, later in pairwise(reports))
        jobs().exclude(pk=job_id).delete()
    assert kinds() == ["all_well"]
    assert Worker.objects.filter(stopped_at__isnull=False).count() == 1


def test_the_time_limit_stops_a_burst_that_never_runs_out_of_jobs(start_worker):
    endless.enqueue()
    worker = start_worker("--burst", "--max-time", "3")

    assert worker.wait() == 0
    assert "no more jobs will be claimed, and running jobs have 25 s to finish" in worker.log
    assert list(Job.objects.exclude(status="done").values_list("status", "attempts")) == [("pending", 0)]


def run_schedules(**config):
    with SchedulingWorker("run", {}, burst=True, schedules=True, **config) as worker:
        while isinstance(worker.scheduler.run_once(), Unfinished):
            pass
        worker.shut_down()


@pytest.mark.parametrize(
    ("missed", "interval", "hours"),
    [
        *((missed, 3 * 3_600, [2, 1, 0]) for missed in ("skip", "latest")),
        ("all", 3 * 3_600, [5, 4, 3, 2, 1, 0]),
        ("skip", 60, []),
        ("skip", None, []),
        ("latest", None, [0]),
    ],
)
def test_only_ticks_before_the_interval_are_missed(missed, interval, hours):
    half_past = (timezone.now().minute + 30) % 60
    make_schedule(expression=f"{half_past} * * * *", time_zone="UTC", missed=missed, overlap=True, tick_argument="at")
    run_schedules()
    last = make_tick("by hand")
    make_tick("by hand", ago=300 * MINUTE)

    run_schedules(interval=interval)
    run_schedules(interval=interval)

    assert [(last - datetime.fromisoformat(job.kwargs["at"])) / (60 * MINUTE) for job in jobs()] == hours
    assert progress("by hand").next_at == last + 60 * MINUTE


def test_ticks_without_overlap_are_skipped_if_the_first_job_does_not_finish():
    make_schedule(every_seconds=3_600)
    run_schedules()
    make_tick("by hand", ago=180 * MINUTE)

    run_schedules(interval=86_400)

    assert (jobs().count(), progress("by hand").skipped_for) == (1, "overlap")


def test_with_missed_all_those_ticks_are_left_to_a_later_run():
    make_schedule(every_seconds=3_600, missed="all")
    run_schedules()
    first = make_tick("by hand", ago=180 * MINUTE)

    for count in (1, 2):
        run_schedules()
        assert (jobs().count(), progress("by hand").next_at) == (count, first + count * 60 * MINUTE)
        jobs().update(status="done", finished_at=timezone.now())


def test_a_run_enqueues_its_ticks_and_ends_although_schedules_keep_changing():
    make_schedule(every_seconds=3_600)
    run_schedules()
    make_tick("by hand")

    with SchedulingWorker("run", {}, burst=True, schedules=True) as worker:
        for number in range(4):
            make_schedule(name=f"customer {number}", every_seconds=RARELY_SECONDS)
            pause = worker.scheduler.run_once()

    assert jobs().count() == 1 and not isinstance(pause, Unfinished)


def test_a_long_job_delays_no_ticks_but_those_of_its_own_schedule():
    make_schedule(every_seconds=3_600, name="serial", queue_name="slow")
    make_schedule(every_seconds=3_600, name="parallel", overlap=True)
    run_schedules()
    for name in ("serial", "parallel"):
        make_tick(name, ago=180 * MINUTE)
    serial = jobs().filter(queue_name="slow")

    with SchedulingWorker("run", {}, burst=True, schedules=True, interval=86_400) as worker:
        worker.child.held_count = lambda: 1
        for count in (1, 2, 3):
            for _ in range(6):
                worker.scheduler.run_once()
            assert (serial.count(), jobs().filter(queue_name="default").count()) == (count, 4)
            serial.update(status="done", finished_at=timezone.now())


def test_a_run_waits_for_the_tasks_to_be_imported_but_not_forever(clock):
    with SchedulingWorker("run", burst=True, schedules=True) as worker:
        assert all(isinstance(worker.scheduler.run_once(), Unfinished) for _ in range(4))

        clock.now += DECLARATION_SECONDS + 1

        with pytest.raises(TimeoutError, match="No child process has imported the tasks"):
            worker.scheduler.run_once()


@pytest.mark.parametrize("has_child", [True, False], ids=["not yet awake", "being replaced"])
def test_no_tick_is_skipped_before_a_child_has_looked_for_the_last_job(clock, has_child):
    make_schedule(every_seconds=3_600)
    run_schedules()
    make_tick("by hand", ago=180 * MINUTE)

    with SchedulingWorker("run", {}, burst=True, schedules=True, interval=86_400) as worker:
        worker.child.vitals, worker.child.wake = lambda: SimpleNamespace(idle_since=clock.now), mock.Mock()
        worker.scheduler._children = lambda: [worker.child] * has_child
        for _ in range(8):
            worker.scheduler.run_once()

    assert (jobs().count(), progress("by hand").skipped_for, worker.child.wake.called) == (1, "", has_child)


def test_a_run_leaves_the_ticks_that_became_due_after_its_start():
    make_schedule(every_seconds=3_600, overlap=True)
    run_schedules()
    first = make_tick("by hand", ago=180 * MINUTE)

    with SchedulingWorker("run", {}, burst=True, schedules=True) as worker:
        worker.scheduler._until = first + 70 * MINUTE
        while isinstance(worker.scheduler.run_once(), Unfinished):
            pass

    assert (jobs().count(), progress("by hand").next_at) == (1, first + 120 * MINUTE)


def test_a_run_fails_its_schedules_if_a_tasks_module_cannot_be_imported():
    with SchedulingWorker("run", {}, is_complete=False, burst=True, schedules=True) as worker:
        worker.scheduler.run_once()
        with pytest.raises(ImportError, match="its schedules do not run"):
            worker.scheduler.run_once()


class TestMonitoring:
    @pytest.fixture(autouse=True)
    def _last_run(self, clock):
        with stepped_maintenance(burst=True, interval=3_600.0) as maintenance:
            maintenance.run_burst()

    def wait(self, seconds):
        Worker.objects.update(seen_at=timezone.now() - timedelta(seconds=seconds))

    def test_it_allows_for_the_interval(self, admin):
        self.wait(3_700)
        make_due_since(enqueue(), 3_700)
        make_schedule()
        run_schedules()
        make_tick("by hand", ago=60 * MINUTE)

        assert [each.text for each in find_problems()] == ["No problems found. A worker is started every 60 min."]
        assert all(check.ok for check in run_checks().values())
        assert [worker.state(has_jobs=False) for worker in Worker.objects.expected().with_silence()] == ["between_runs"]
        assert not Worker.objects.alive()
        assert "No problems found" in admin.get("/admin/django_pgqueue/").text

    def test_a_missed_run_is_a_missing_worker(self):
        self.wait(3_901)

        assert (kinds(), run_checks()["workers"].ok, Worker.objects.expected().count()) == (
            ["no_worker", "missed_run"],
            False,
            0,
        )

    @pytest.mark.parametrize(
        ("config", "stays"), [({}, False), ({"burst": True, "interval": 60}, False), ({"burst": True}, True)]
    )
    def test_only_a_worker_that_takes_its_place_removes_its_row(self, config, stays):
        Worker.objects.update(name="earlier")
        with stepped_maintenance(**config) as maintenance:
            maintenance.reporter.report()

        assert Worker.objects.filter(name="earlier").exists() == stays

    def test_a_job_that_a_run_has_left_behind_is_late(self):
        make_due_since(enqueue(), 3_901)

        assert kinds() == ["late_queue"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--interval", "5m"], "--interval requires --burst"),
        (["--burst", "--interval", "0"], "--interval"),
        (["--burst", "--max-time", "soon"], "--max-time"),
        (["--burst", "--schedules"], "advance_time"),
    ],
)
def test_invalid_flags(flags, message):
    with pytest.raises(CommandError, match=message):
        call_command("runworker", *flags)


@pytest.mark.parametrize("is_claimed", [False, True])
def test_a_run_leaves_the_ticks_that_an_overlapping_run_is_working_through(is_claimed):
    make_schedule(every_seconds=3_600)
    run_schedules()
    make_tick("by hand", ago=180 * MINUTE)

    with SchedulingWorker("first", {}, burst=True, schedules=True, interval=5 * 3_600) as first:
        first.child.held_count = lambda: 1
        while not jobs():
            first.scheduler.run_once()
        if is_claimed:
            claim_one()
        run_schedules(interval=5 * 3_600)
        while isinstance(first.scheduler.run_once(), Unfinished):
            Job.objects.update(status="done", finished_at=timezone.now(), lease_until=None)

    assert (len(jobs()), progress("by hand").skipped_for) == (4, "")


def test_a_job_that_the_time_limit_keeps_interrupting_is_a_warning(make_driver, caplog):
    first, repeated = enqueue(), enqueue()
    Job.objects.filter(pk=repeated).update(claim_version=4)
    driver = make_driver(max_time=60.0)
    driver.run_until(lambda: driver.ids_in_flight == {first, repeated})
    for _ in range(2):
        driver.begin_task(lambda reason: None)

    driver.child.stop(0.0)

    assert not driver.is_finished
    assert [message.split()[1] for message in caplog.messages if "--max-time" in message] == [str(repeated)]


@pytest.mark.parametrize("burst", [False, True])
def test_schedules_that_are_turned_off_neither_run_nor_count_as_overdue(settings, burst):
    make_schedule(every_seconds=RARELY_SECONDS)
    run_schedules()
    make_tick("by hand", ago=60 * MINUTE)
    settings.TASKS = {"default": backend("default", RUN_SCHEDULES="false")}

    with SchedulingWorker("staging", {}, run_schedules=False, burst=burst, schedules=burst) as worker:
        worker.work()

        assert not jobs()
        assert kinds() == ["all_well", "schedules_off"]
