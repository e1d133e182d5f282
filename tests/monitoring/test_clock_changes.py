"""Setting the database clock back leaves stored times in the future. These tests move the times instead."""

import re
import shlex
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db.models import F
from django.utils import timezone

from django_pgqueue.db.workers import SILENT_AFTER_SECONDS
from django_pgqueue.models import Job, LaneCall, Schedule, ScheduleProgress, Worker
from tests.support.features.limits import DAILY, ORDER, run_next
from tests.support.features.monitoring import findings, problems, register_fake_worker, run_checks
from tests.support.features.schedules import MINUTE, RARELY, SchedulingWorker, definition, jobs, make_tick, progress
from tests.support.helpers import claim_one, row, run_sql
from tests.support.jobs import enqueue
from tests.support.repository.documents import DOCS, blocks
from tests.support.workers.maintenance import stepped_maintenance

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

HOURS = timedelta(hours=2)
STORED_TIMES = {
    Job: ["created_at", "available_at", "claimed_at", "lease_until"],
    LaneCall: ["due_at", "started_at"],
    Schedule: ["changed_at"],
    ScheduleProgress: ["planned_for", "next_at", "last_at", "skipped_at"],
    Worker: ["started_at", "seen_at", "turned_at"],
}


def set_clock_back(by):
    run_sql("ALTER TABLE django_pgqueue_schedule DISABLE TRIGGER pgqueue_schedule_written")
    try:
        for model, names in STORED_TIMES.items():
            model.objects.update(**{name: F(name) + by for name in names})
    finally:
        run_sql("ALTER TABLE django_pgqueue_schedule ENABLE TRIGGER pgqueue_schedule_written")


def follow_the_manual():
    exec(blocks(DOCS / "internals" / "clock-changes.md", "python")[-1].text, {})


@pytest.mark.parametrize("has_run", [True, False])
@pytest.mark.parametrize("by", [10 * MINUTE, HOURS])
def test_a_waiting_schedule_is_reported_until_the_remedy_resumes_it(caplog, by, has_run):
    with SchedulingWorker("a", {"sync": definition(every="1m")}) as worker:
        worker.work()
        if has_run:
            make_tick("sync")
            worker.work()
        jobs().delete()
        set_clock_back(by)
        worker.report()
        worker.work()

        problem = findings()["future_time"]
        assert "'sync'" in problem.text and problem.text in run_checks()["maintenance"].message
        assert "maintenance" not in run_checks(queue_names=["email"])
        assert caplog.text.count("schedule 'sync' waits") == 1
        assert not jobs()

        for command in re.findall(r"manage\.py (pgqueue schedules --\w+ sync)", problem.remedy):
            call_command(*shlex.split(command))
        worker.work()

    assert progress("sync").next_at <= timezone.now() + MINUTE
    assert problems("future_time") == []


def test_a_running_scheduler_logs_the_change_although_no_definition_has_changed(caplog):
    with SchedulingWorker("a", {"sync": definition(every="1m")}) as worker:
        worker.work()
        ScheduleProgress.objects.update(last_at=F("next_at") + HOURS - MINUTE, next_at=F("next_at") + HOURS)
        worker.scheduler.reconciler._polled_at += HOURS

        worker.work()

    assert "schedule 'sync' waits" in caplog.text


def test_a_rare_schedule_is_not_reported_even_if_it_ran_early():
    with SchedulingWorker("a", {"rare": definition()}) as worker:
        worker.work()
    assert problems("future_time") == []

    ScheduleProgress.objects.update(last_at=F("next_at"), next_at=F("next_at") + RARELY)

    assert problems("future_time") == []


def test_some_seconds_of_skew_are_no_problem():
    with SchedulingWorker("a", {"sync": definition(every="1s")}) as worker:
        worker.work()
    enqueue()

    set_clock_back(timedelta(seconds=20))

    assert problems("future_time") == []
    assert all(check.ok for check in run_checks().values())
    assert Worker.objects.alive().get().is_alive


@pytest.mark.parametrize("run_interval", [None, 60])
def test_a_worker_counts_as_alive_only_after_another_heartbeat(run_interval):
    def verdicts():
        queries = Worker.objects.alive(), Worker.objects.expected()
        return {*(each.exists() for each in queries), Worker.objects.get().is_alive, run_checks()["workers"].ok}

    register_fake_worker()
    Worker.objects.update(run_interval=run_interval)
    set_clock_back(HOURS)
    assert verdicts() == {False}

    register_fake_worker()
    assert verdicts() == {True}


def test_a_dead_worker_does_not_keep_its_definition_active(clock):
    with SchedulingWorker("old", {"sync": definition(priority=1)}) as old:
        old.work()
    set_clock_back(HOURS)

    with SchedulingWorker("new", {"sync": definition(priority=2)}) as new:
        new.work()
        assert Schedule.objects.get().priority == 1
        clock.now += SILENT_AFTER_SECONDS + 1
        new.work()

    assert Schedule.objects.get().priority == 2


@pytest.mark.parametrize("by", [HOURS, -HOURS], ids=["back", "forward"])
@pytest.mark.parametrize("other_code", [{}, {"sync": definition(priority=2)}], ids=["removed", "changed"])
def test_a_live_worker_keeps_its_definition_through_each_change(clock, by, other_code):
    def is_kept():
        other.work()
        return Schedule.objects.filter(priority=1, retired_at=None).exists()

    with SchedulingWorker("a", {"sync": definition(priority=1)}) as live, SchedulingWorker("b", other_code) as other:
        live.work()
        other.work()
        for _ in range(2):
            set_clock_back(by)
            other.scheduler.reconciler._polled_at += by
            other.report()
            assert is_kept()
            clock.now += SILENT_AFTER_SECONDS - 1
            assert is_kept()
            live.report()
            clock.now += 2
            assert is_kept()

        live.miss_heartbeats()
        assert not is_kept()


def test_a_burst_retires_no_schedule_of_a_worker_that_has_yet_to_report():
    with SchedulingWorker("live", {"sync": definition()}) as live:
        live.work()
    set_clock_back(HOURS)

    with SchedulingWorker("cron", {}, burst=True, schedules=True) as cron:
        cron.work()

    assert Schedule.objects.get().retired_at is None


@pytest.mark.parametrize("is_retired", [True, False])
@pytest.mark.parametrize("every", ["1m", "2m"])
def test_a_restart_repeats_no_run(every, is_retired):
    with SchedulingWorker("old", {"sync": definition(every="1m")}) as old:
        old.work()
        make_tick("sync")
        old.work()
        old.shut_down()
    set_clock_back(HOURS)

    with SchedulingWorker("new", {} if is_retired else None) as new:
        new.work()
        new.declare({"sync": definition(every=every)})
        new.work()

    assert progress("sync").next_at > progress("sync").last_at
    assert "'sync'" in findings()["future_time"].text


def test_the_remedy_lets_only_the_jobs_of_dead_workers_be_recovered(clock):
    ids = []
    for name in ("dead", "live"):
        register_fake_worker(name)
        ids.append(enqueue())
        claim_one(f"{name}:1")
    set_clock_back(HOURS)
    register_fake_worker("live")
    assert "worker dead" in run_checks()["maintenance"].message

    follow_the_manual()
    with stepped_maintenance() as maintenance:
        maintenance.run_for(10)

    assert [row(job_id, "status") for job_id in ids] == [("pending",), ("running",)]
    assert problems("future_time") == []


@pytest.mark.parametrize("is_retry", [False, True])
def test_the_remedy_starts_delayed_jobs_but_not_those_with_their_own_time(is_retry):
    job_id = enqueue()
    enqueue(run_after=timezone.now() + HOURS)
    if is_retry:
        Job.objects.update(claimed_at=F("created_at"), created_at=F("created_at") - 2 * HOURS)
    set_clock_back(HOURS)
    register_fake_worker()
    assert f"such as {job_id} " in run_checks()["jobs"].message

    follow_the_manual()

    assert list(Job.objects.filter(available_at__lte=timezone.now()).values_list("pk", flat=True)) == [job_id]
    assert claim_one().id == job_id
    assert problems("future_time") == []


def test_a_blocked_job_is_reported_for_its_own_queue():
    job_id = enqueue(group=ORDER)
    set_clock_back(HOURS)
    register_fake_worker()
    assert row(job_id, "status") == ("blocked",)
    assert not run_checks()["jobs"].ok and run_checks(queue_names=["email"])["jobs"].ok

    follow_the_manual()

    assert problems("future_time") == []
    assert claim_one().id == job_id


def test_the_remedy_resumes_a_rate_limited_group():
    group = DAILY._replace(seconds=60.0)
    _, second = enqueue(group=group), enqueue(group=group)
    run_next()
    set_clock_back(HOURS)
    register_fake_worker()
    assert problems("future_time")

    follow_the_manual()

    assert run_next() == second
