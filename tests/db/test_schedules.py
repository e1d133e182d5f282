"""Exactly which schedules each statement reads, locks and changes. The worker's scheduler has its own tests."""

import pytest
from django.db import connection

from django_pgqueue.db import schedules
from django_pgqueue.db.declarations import declare
from django_pgqueue.db.workers import WorkerReport, report_worker
from django_pgqueue.models import Schedule, ScheduleProgress, Worker
from tests.support.app.tasks import add, nothing
from tests.support.database.rows import HOUR, ago, from_now, unchanged, while_committing
from tests.support.features.schedules import definition, make_schedule
from tests.support.helpers import actor
from tests.support.jobs import insert

pytestmark = pytest.mark.django_db
two_connections = pytest.mark.django_db(transaction=True)


def planned(name, due_in=-60, progress=None, **columns):
    """Create a schedule whose next tick is *due_in* seconds, and return its id."""
    schedule = Schedule.objects.get(pk=make_schedule(name=name, **columns).pk)
    values = {"planned_for": schedule.changed_at, "next_at": from_now(due_in)} | (progress or {})
    return ScheduleProgress.objects.create(schedule=schedule, **values).schedule_id


def declare_on(worker, *names, backend="default", **options):
    report_worker(connection, WorkerReport(worker, "host", 1, backend, "*", "{}", 4, 0.0))
    declare(connection, worker, dict.fromkeys(names, definition(**options)), is_complete=True)


def test_other_backends_and_dead_workers_are_not_seen():
    own = planned("own", HOUR)
    before = schedules.poll(connection, "default", [own])

    planned("foreign", backend="other")
    declare_on("dead")
    Worker.objects.update(seen_at=ago(HOUR))
    declare_on("foreign", backend="other")

    after = schedules.poll(connection, "default", [own])
    assert (after.versions, after.due_in > 0) == (before.versions, True)
    assert [(each.id, each.successor) for each in schedules.states(connection, "default")] == [(own, None)]


@pytest.mark.parametrize("column", ["last_at", "skipped_at"])
def test_the_last_tick_is_the_later_of_the_enqueued_and_the_skipped_one(column):
    last = ago(60)
    planned("a", progress={"last_at": ago(HOUR), "skipped_at": ago(HOUR), column: last})

    assert [each.last_at for each in schedules.states(connection, "default")] == [last]


@two_connections
def test_one_worker_at_a_time_changes_definitions_and_others_serve_the_remaining_schedules():
    changing, other = planned("changing"), planned("other")

    with actor() as first, first.transaction():
        assert schedules.try_lock(first)
        schedules.lock_progress(first, [changing])

        assert not schedules.try_lock(connection)
        assert schedules.lock_due(connection, [changing, other]) == [other]


def test_only_the_named_definitions_of_the_worker_are_adopted():
    planned("a", backend="other", is_enabled=False)
    planned("unrelated", is_enabled=False)
    declare_on("this", "a", "b", expression="0 1 * * *")
    declare_on("other", "a", expression="0 2 * * *")

    adopted = schedules.adopt(connection, "default", "this", ["a"], {})

    assert [(each.name, each.expression, each.is_on) for each in adopted] == [("a", "0 1 * * *", True)]


@two_connections
def test_a_schedule_that_is_disabled_during_a_deploy_stays_disabled():
    planned("a")
    declare_on("this", "a")

    while_committing(
        lambda: Schedule.objects.update(is_enabled=False),
        lambda: schedules.adopt(connection, "default", "this", ["a"], {}),
    )

    assert not Schedule.objects.get().is_enabled


def test_a_schedule_that_is_retired_without_a_successor_keeps_its_fingerprint():
    retired = planned("retired", fingerprint="abc")

    with unchanged(planned("other"), model=Schedule):
        schedules.retire(connection, [retired], {})

    assert Schedule.objects.get(pk=retired).fingerprint == "abc"


def test_a_schedule_that_was_deleted_is_not_planned():
    schedules.plan(connection, [schedules.Plan(0, ago(0), ago(0))])

    assert not ScheduleProgress.objects.exists()


def test_only_the_given_schedules_are_due_and_only_at_their_time():
    due, later, _ = planned("due"), planned("later", HOUR), planned("unlisted")

    assert schedules.backlog(connection, [due, later]) == schedules.lock_due(connection, [due, later]) == [due]
    assert [each.id for each in schedules.due(connection, [due])] == [due]


def test_ticks_overlap_only_on_request_and_without_a_job_key():
    ids = [planned("a", overlap=True), planned("b", overlap=False), planned("c", overlap=True, keys={"job_key": "k"})]

    assert [each.name for each in schedules.due(connection, ids) if each.overlaps] == ["a"]


def test_the_last_job_is_active_if_it_runs_or_another_worker_has_just_enqueued_it():
    def with_job(name, status="pending", **columns):
        return planned(name, progress={"last_job_id": insert(status, **{"created_at": ago(0)} | columns)})

    active = {with_job("running", "running"), with_job("new")}
    own, retrying, old = with_job("own"), with_job("retrying", started_at=ago(0)), with_job("old", created_at=ago(HOUR))
    ids = [*active, own, retrying, old, with_job("cancelled", "cancelled")]
    with_job("unlisted", "running")

    assert schedules.with_active_jobs(connection, ids, [own]) == active
    assert schedules.with_live_jobs(connection, ids) == {*active, own, retrying, old}


def test_missed_ticks_wait_only_for_their_last_job_or_a_job_of_their_task_with_their_key():
    def catching_up(name, key=None, last_job_id=None, **columns):
        keys = {"job_key": key} if key else {}
        return planned(name, progress={"last_job_id": last_job_id}, missed="all", keys=keys, **columns)

    insert(task_path=nothing.module_path, job_key="held")
    insert(task_path=add.module_path, job_key="of another task")
    waiting = {
        catching_up("key is held", "held"),
        catching_up("overlaps, but its key is held", "held", overlap=True),
        catching_up("last job has another key", "free", insert()),
    }
    others = [
        catching_up("key is free", "free", insert("cancelled")),
        catching_up("same key", "of another task"),
        catching_up("overlaps", None, insert(), overlap=True),
    ]
    catching_up("unlisted", "held")

    assert schedules.waiting(connection, [*waiting, *others]) == waiting


@pytest.mark.parametrize("column", ["last_at", "skipped_at"])
def test_a_schedule_whose_last_tick_is_in_the_future_waits_for_the_clock_in_its_queue(column):
    waiting = planned("a", 2 * HOUR, {column: from_now(HOUR)}, queue_name="email")

    assert [each.id for each in schedules.waiting_for_clock(connection, "default", ["email"])] == [waiting]
    assert schedules.waiting_for_clock(connection, "default", ["reports"]) == []


def test_each_tick_records_its_own_result():
    at = ago(60)
    ticks = [
        schedules.Tick(planned(name), at, "label", makes_job, None, problem)
        for name, makes_job, problem in [("a", True, ""), ("b", False, ""), ("c", False, "no such task")]
    ]

    schedules.enqueue_ticks(connection, ticks, "never")

    results = ScheduleProgress.objects.order_by("pk")
    assert [(each.last_at, each.skipped_at, each.skipped_for or None) for each in results] == [
        (at, None, None),
        (None, at, "missed"),
        (None, at, "problem"),
    ]


@pytest.mark.parametrize(
    ("problem", "changes", "is_still_due"),
    [
        ("", {"every_seconds": 5}, False),
        ("", {"priority": 1}, True),
        ("no such task", {"priority": 1}, False),
        ("no such task", {"priority": 0}, True),
    ],
)
def test_a_tick_is_dropped_by_a_new_timing_or_by_a_change_that_may_fix_a_problem(problem, changes, is_still_due):
    planned("other", progress={"problem": "no such task"})
    schedule_id = planned("a", priority=0, progress={"problem": problem})

    Schedule.objects.filter(pk=schedule_id).update(**changes)

    assert bool(schedules.due(connection, [schedule_id])) == is_still_due


def test_an_adopted_definition_replaces_every_column():
    old = {"kwargs": {"a": 1}, "queue_name": "slow", "priority": 9, "max_attempts": 9, "time_zone": "Asia/Tokyo"}
    old |= {"tick_argument": "at", "missed": "all", "overlap": True, "keys": {"job_key": "old"}}
    old |= {"task_path": "old.task", "args": [1], "expression": "@daily", "every_seconds": None}
    planned("existing", **old)
    declare_on("this", "existing", "new")

    schedules.adopt(connection, "default", "this", ["existing", "new"], {})

    first, second = Schedule.objects.values(*old)
    assert first == second


def test_the_most_overdue_schedule_comes_first():
    ids = [planned("a"), planned("b", -HOUR)]

    assert schedules.backlog(connection, ids) == schedules.lock_due(connection, ids) == ids[::-1]


def test_only_a_running_worker_of_the_backend_has_a_future_heartbeat():
    declare_on("foreign", backend="other")
    declare_on("stopped")
    Worker.objects.update(seen_at=ago(-HOUR))
    Worker.objects.filter(name="stopped").update(stopped_at=ago(-HOUR))
    declare_on("live")
    assert schedules.poll(connection, "default", []).future_heartbeat is None

    Worker.objects.update(seen_at=ago(-HOUR))

    assert schedules.poll(connection, "default", []).future_heartbeat
