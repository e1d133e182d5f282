"""A schedule runs as its row says, however the row was written."""

from datetime import UTC, datetime
from importlib import import_module
from types import SimpleNamespace

import pytest
from django.core import serializers
from django.db import connection, transaction
from django.test import override_settings

from django_pgqueue.models import Schedule, ScheduleProgress
from django_pgqueue.schedules import Timing
from tests.support.features.schedules import SchedulingWorker, definition, jobs, make_schedule, make_tick, progress
from tests.support.helpers import run_sql, wait_until

pytestmark = pytest.mark.django_db(transaction=True)

migration = import_module("django_pgqueue.migrations.0036_replan_schedules")

NAME = "by hand"
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
LEAP_DAYS, MONTHLY = "0 0 29 2 *", "0 0 1 * *"


def load_fixture(row, values):
    [loaded] = serializers.deserialize("json", serializers.serialize("json", [row]))
    loaded.save()


def raw_sql(row, values):
    run_sql(f"UPDATE django_pgqueue_schedule SET {', '.join(f'{name} = %s' for name in values)}", [*values.values()])


WRITES = {
    "save": lambda row, values: row.save(),
    "update_fields": lambda row, values: row.save(update_fields=values),
    "write": lambda row, values: row.write(**values),
    "update": lambda row, values: Schedule.objects.update(**values),
    "update_or_create": lambda row, values: Schedule.objects.update_or_create(name=NAME, defaults=values),
    "bulk_update": lambda row, values: Schedule.objects.bulk_update([row], values),
    "bulk_create": lambda row, values: Schedule.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["id"], update_fields=[*values, "changed_at"]
    ),
    "loaddata": load_fixture,
    "sql": raw_sql,
}


@pytest.fixture(params=WRITES)
def write(request):
    def write(row, **values):
        vars(row).update(values)
        WRITES[request.param](row, values)

    return write


@pytest.fixture
def worker():
    with SchedulingWorker("a", {}) as started:
        yield started


@pytest.fixture
def row(worker):
    """A schedule that the worker has planned, and that was last changed many ticks ago."""
    make_schedule(expression=MONTHLY, overlap=True)
    worker.work()
    update_unnoticed(changed_at=LONG_AGO)
    ScheduleProgress.objects.update(planned_for=LONG_AGO)
    worker.work()
    return Schedule.objects.get()


def update_unnoticed(**values):
    with transaction.atomic():
        run_sql("SET LOCAL session_replication_role = replica")  # no triggers
        Schedule.objects.update(**values)


def next_tick():
    return Schedule.objects.get(name=NAME).timing.next(datetime.now(UTC))


def test_disabling_stops_a_due_run_and_enabling_makes_up_none(worker, row, write):
    make_tick(NAME)

    write(row, is_enabled=False)
    worker.work()
    write(row, is_enabled=True)
    worker.work()

    assert (jobs().count(), progress(NAME).next_at) == (0, next_tick())


def test_a_new_timing_replaces_the_next_run(worker, row, write):
    make_tick(NAME)

    for values in [
        {"expression": LEAP_DAYS},
        {"time_zone": "Asia/Tokyo"},
        {"expression": "", "every_seconds": 10**8},
        {"every_seconds": 10**8 + 1},
    ]:
        write(row, **values)
        worker.work()

        assert (jobs().count(), progress(NAME).next_at) == (0, next_tick())


def test_other_writes_neither_skip_nor_repeat_a_run(worker, row, write):
    make_tick(NAME)

    write(row, is_enabled=True, expression=MONTHLY)
    write(row, priority=7)
    worker.work()
    write(row, priority=7)
    worker.work()

    assert [job.priority for job in jobs()] == [7]


def test_saving_a_stale_instance_makes_up_no_run(worker, row):
    for on in (False, True):
        Schedule.objects.get().switch(on=on)
    worker.work()

    row.save()
    worker.work()

    assert not jobs()


@pytest.mark.parametrize("method", ["save", "bulk_create", "loaddata"])
def test_a_copy_of_an_old_schedule_waits_for_its_first_tick(worker, row, method):
    row.pk, row.name = None, "copy"

    WRITES[method](row, {})
    worker.work()

    assert (jobs().count(), progress("copy").next_at) == (0, next_tick())


def test_a_saved_instance_knows_its_next_run(row):
    row.expression = LEAP_DAYS

    row.save()

    assert row.next_runs(1) == [next_tick()]


def test_only_a_real_change_clears_a_problem(worker, row):
    ScheduleProgress.objects.update(problem="The database rejected the job.")

    row.write(priority=0)
    worker.work()
    assert progress(NAME).problem

    Schedule.objects.update(priority=1)
    worker.work()
    assert not progress(NAME).problem


def test_the_problem_of_another_schedule_skips_no_run(worker, row):
    make_schedule(name="invalid", expression="never")
    worker.work()
    make_tick(NAME)

    row.write(priority=1)
    worker.work()

    assert jobs().count() == 1


def test_renaming_frees_the_name_for_a_schedule_in_code(worker, row):
    worker.declare({NAME: definition()})
    worker.work()

    Schedule.objects.update(name="other")
    worker.work()
    make_tick(NAME)
    worker.work()

    assert jobs().count() == 1


@pytest.mark.parametrize("values", [{"fingerprint": "earlier", "priority": 7}, {"retired_at": LONG_AGO}])
def test_workers_restore_a_declared_schedule_that_a_stale_instance_overwrote(worker, values):
    worker.declare({NAME: definition()})
    worker.work()

    Schedule.objects.update(**values)
    worker.work()

    assert Schedule.objects.values_list("priority", "retired_at").get() == (0, None)


@pytest.mark.system
def test_a_tick_between_a_change_and_its_commit_is_not_repeated(worker):
    row = make_schedule(every_seconds=1, overlap=True, missed="all", tick_argument="at")
    worker.work()

    with transaction.atomic():
        row.write(time_zone="Etc/UTC")
        wait_until(lambda: worker.work() and (progress(NAME).last_at or LONG_AGO) > row.changed_at)
    jobs().update(job_key=None)  # as if they had finished
    worker.work()

    assert len({job.kwargs["at"] for job in jobs()}) == jobs().count()


def test_a_change_overrides_a_last_run_in_the_future(worker, row):
    ScheduleProgress.objects.update(last_at=datetime(2099, 1, 1, tzinfo=UTC))

    row.write(expression=LEAP_DAYS)
    worker.work()

    assert progress(NAME).next_at == next_tick()


class TestUpgrade:
    """Up to 0.5.0, there was no trigger."""

    def migrate(self):
        with override_settings(USE_TZ=self.use_tz, TIME_ZONE="Asia/Tokyo"):
            migration.replan(None, SimpleNamespace(connection=connection))

    @pytest.fixture(autouse=True, params=[True, False], ids=["aware", "naive"])
    def project(self, request, row):
        self.use_tz = request.param

    @pytest.mark.parametrize(
        ("values", "runs"),
        [({}, 1), ({"is_enabled": False}, 0), ({"retired_at": LONG_AGO}, 0), ({"expression": LEAP_DAYS}, 0)],
    )
    def test_a_due_run_remains_only_if_the_row_has_it(self, worker, values, runs):
        make_tick(NAME)
        update_unnoticed(**values)

        self.migrate()
        worker.work()

        assert jobs().count() == runs

    @pytest.mark.parametrize("planned", [None, datetime(2099, 1, 1, tzinfo=UTC)])
    def test_a_schedule_that_was_enabled_or_made_more_frequent_runs_at_its_next_tick(self, worker, planned):
        ScheduleProgress.objects.update(next_at=planned)
        make_schedule(name="invalid", expression="never")
        ScheduleProgress.objects.create(schedule=Schedule.objects.get(name="invalid"), planned_for=LONG_AGO)

        self.migrate()
        assert progress("invalid").next_at is None
        worker.work()

        assert (jobs().count(), progress(NAME).next_at) == (0, next_tick())

    @pytest.mark.parametrize(
        ("values", "meanwhile", "is_corrected"),
        [
            ({"expression": LEAP_DAYS}, "next_at", False),
            ({"is_enabled": False}, "next_at", True),
            ({"is_enabled": False}, "planned_for", False),
        ],
    )
    def test_a_worker_may_plan_during_the_migration(self, monkeypatch, values, meanwhile, is_corrected):
        change, counts = migration.change, []

        def plan_and_change(*args):
            ScheduleProgress.objects.update(**{meanwhile: datetime.now(UTC)})
            counts.append(change(*args))

        monkeypatch.setattr(migration, "change", plan_and_change)
        update_unnoticed(**values)

        self.migrate()

        assert counts == [is_corrected]


@pytest.mark.parametrize(
    ("planned", "last", "now"),
    [
        ("2026-03-29T03:00+02:00", "2026-03-28T02:30+01:00", "2026-03-29T04:00+02:00"),  # there was no 02:30
        ("2026-01-02T02:30+01:00", "2026-01-01T02:00+01:00", "2026-01-01T02:15+01:00"),  # a deploy moved it from 02:00
    ],
)
def test_the_upgrade_keeps_an_unusual_but_correct_plan(planned, last, now):
    times = [datetime.fromisoformat(each).astimezone(UTC) for each in (planned, last, now)]

    assert migration._next_tick(Timing("30 2 * * *", None, "Europe/Berlin"), *times) == times[0]
