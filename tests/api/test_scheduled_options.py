"""Typed arguments, metadata, timeouts and expiry in schedules, and typed values in keys."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import registry, schedules, task
from django_pgqueue.core.annotations import with_annotated_types
from django_pgqueue.core.keys import resolve_keys
from django_pgqueue.models import Job, Schedule, ScheduleProgress
from django_pgqueue.schedules import Timing
from django_pgqueue.testing import run_jobs
from tests.support.app.lane_tasks import in_order
from tests.support.app.schedule_tasks import bill, keyed, wait
from tests.support.app.tasks import add, django_task, nothing
from tests.support.features.limits import admit
from tests.support.features.schedules import SchedulingWorker, definition, make_schedule, make_tick, progress
from tests.support.helpers import backend

ACCOUNT = UUID(int=7)
ARGS = [ACCOUNT, Decimal("9.90")]
KWARGS = {"days": [date(2026, 1, 2)], "note": "2026-01-02"}
RECEIVED = [*ARGS, *KWARGS.values()]
FORM = {
    "task_path": bill.module_path,
    "args": f'["{ACCOUNT}", "9.90"]',
    "kwargs": '{"days": ["2026-01-02"], "note": "2026-01-02"}',
    **{"name": "bill", "every_seconds": "300 days", "time_zone": "UTC", "missed": "latest"},
}


def fire(worker, how):
    worker.work()
    if how == "tick":
        make_tick("bill")
        worker.work()
    else:
        Schedule.objects.get().run_now()
    return Job.objects.get()


def seconds_to_expiry(job):
    return round((job.expires_at - job.available_at).total_seconds(), -1)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("how", ["tick", "run now"])
def test_job_of_declared_schedule_has_types_and_options(how):
    options = {"timeout": "2m", "max_attempts": 9, "expires": "10m", "metadata": {"tenant": "a"}}
    columns = definition(bill, args=ARGS, kwargs=KWARGS, tick_argument="at", **options)

    with SchedulingWorker("a", {"bill": columns}) as worker:
        job = fire(worker, how)

    assert (job.args, job.timeout, job.max_attempts, seconds_to_expiry(job)) == ([str(ACCOUNT), "9.90"], 120, 9, 600)
    assert run_jobs()[0].return_value == [*RECEIVED, {"tenant": "a"}]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("how", ["tick", "run now"])
def test_job_of_schedule_from_the_admin_has_annotated_types_and_expiry(admin, how):
    assert admin.post("/admin/django_pgqueue/schedule/add/", FORM).status_code == 302

    with SchedulingWorker("a") as worker:
        job = fire(worker, how)

    assert (job.timeout, seconds_to_expiry(job)) == (None, 3600)
    assert run_jobs()[0].return_value == [*RECEIVED, {}]


@pytest.mark.django_db
def test_edit_keeps_options_that_the_form_does_not_show(admin):
    schedule = Schedule.for_task(bill.using(timeout=5, expires=7, metadata={"tenant": "a"}), "old", "@daily", args=ARGS)
    schedule.save()

    assert admin.post(f"/admin/django_pgqueue/schedule/{schedule.pk}/change/", FORM).status_code == 302

    schedule.refresh_from_db()
    assert (schedule.name, schedule.keys["timeout"], schedule.keys["metadata"]) == ("bill", 5, {"tenant": "a"})
    assert schedule.keys["expires_in"] == 7


@pytest.mark.django_db(transaction=True)
def test_schedule_can_be_created_at_run_time():
    Schedule.for_task(bill.using(metadata={"tenant": "a"}), "bill", every="300d", args=ARGS, kwargs=KWARGS).save()

    with SchedulingWorker("a") as worker:
        fire(worker, "tick")

    assert run_jobs()[0].return_value == [*RECEIVED, {"tenant": "a"}]


@pytest.mark.django_db(databases=["default", "other"])
def test_schedule_created_at_run_time_passes_each_option_to_its_jobs(settings, django_capture_on_commit_callbacks):
    settings.TASKS = {"default": backend("default"), "second": backend("slow", DATABASE="other")}
    options = {"backend": "second", "queue_name": "slow", "priority": 7, "max_attempts": 2}
    policies = {"tick_argument": "b", "missed": "skip", "overlap": True, "is_enabled": False}
    Schedule.for_task(add.using(**options), "a", "@daily", timezone="Asia/Tokyo", kwargs={"a": 1}, **policies).save()
    schedule = Schedule.objects.using("other").get(**policies)
    for each in (schedule, make_schedule(using="other")):
        ScheduleProgress.objects.using("other").create(schedule=each, planned_for=NOON)

    with django_capture_on_commit_callbacks(using="other", execute=True):
        first, second = schedule.run_now(), schedule.run_now()

    job = Job.objects.using("other").get(pk=second.id, kwargs__a=1, **options)
    assert first.id != second.id and job.kwargs["b"].endswith("+09:00")
    assert [each.last_job_id for each in ScheduleProgress.objects.using("other").order_by("pk")] == [second.id, None]


def test_a_stored_interval_is_checked_against_its_bounds():
    for valid, invalid in ((1, 0), (366 * 86_400, 366 * 86_400 + 1)):
        Timing("", valid, "UTC").check()
        with pytest.raises(ValueError, match="from 1 second to 366 days"):
            Timing("", invalid, "UTC").check()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"expression": None, "every": 60, "timezone": "UTC"}, "same in every time zone"),
        ({"expression": 60}, "must be a string"),
        ({"expression": "* * * * * *"}, "six fields"),
        ({"expression": "* * * *"}, "needs five fields"),
        ({"expression": "0," * 130 + "0 * * * *"}, "not a cron expression"),
        *(({"tick_argument": name}, "tick_argument must be") for name in (7, "a" * 256)),
        *(({"name": name}, "name must be a string") for name in (7, "a\0", "a" * 5_000)),
    ],
)
def test_the_decorator_and_for_task_refuse_the_same_input(options, message):
    options = {"name": "invalid", "expression": "@daily", **options}

    with pytest.raises((TypeError, ValueError), match=message):
        Schedule.for_task(nothing, **options)
    with pytest.raises(InvalidTask, match=message):
        schedules.schedule(options.pop("expression"), **options)(nothing)


def test_a_declared_schedule_has_its_backend_and_a_name_that_no_other_task_has(monkeypatch):
    monkeypatch.setattr(schedules, "declared", {})
    monkeypatch.setattr(schedules, "declared_outside_tasks", set())

    schedules.schedule("@daily", name="a", backend="dummy")(nothing)

    assert (schedules.declared["a"].task.backend, schedules.declared_outside_tasks) == ("dummy", {"a"})
    with pytest.raises(InvalidTask, match="two schedules 'a'"):
        schedules.schedule("@daily", name="a", args=[1, 2])(add)


@pytest.mark.django_db
def test_switching_a_schedule_keeps_a_concurrent_edit():
    schedule = make_schedule()
    Schedule.objects.update(priority=5)

    schedule.switch(on=False)

    assert Schedule.objects.values_list("is_enabled", "priority", "changed_at").get() == (False, 5, schedule.changed_at)


@pytest.mark.parametrize(
    ("scheduled", "name", "message"),
    [(nothing, "", "name must be a string"), (nothing.using(backend="dummy"), "a", "does not use PgQueueBackend")],
    ids=["name", "backend"],
)
def test_invalid_schedule_cannot_be_created_at_run_time(scheduled, name, message):
    with pytest.raises(ValueError, match=message):
        Schedule.for_task(scheduled, name, "@daily")


@pytest.mark.django_db(transaction=True)
def test_invalid_stored_option_affects_only_its_schedule():
    make_schedule(name="bad", keys={"expires_in": "soon"})
    make_schedule(name="odd", keys=[1])
    with SchedulingWorker("a") as worker:
        worker.work()
        for name in ("bad", "odd"):
            make_tick(name)

        worker.work()

    assert "soon" in progress("bad").problem
    assert progress("odd").last_job_id == Job.objects.get().pk


def test_timeout_of_the_decorator_is_not_stored():
    """Jobs follow the deployed code, and the fingerprint stays that of earlier releases."""
    assert "timeout" not in definition(bill, args=ARGS)["keys"]


@pytest.mark.parametrize(
    ("scheduled", "message"),
    [
        (nothing.using(depends_on=1), "depends_on names particular jobs"),
        (nothing.using(expires=datetime(2030, 1, 1, tzinfo=UTC)), "expires must be a duration"),
        (nothing.using(run_after=60), "run_after cannot delay scheduled jobs"),
    ],
    ids=["depends_on", "expires", "run_after"],
)
def test_option_without_meaning_is_refused(scheduled, message):
    with pytest.raises(InvalidTask, match=message):
        definition(scheduled)


def test_task_of_djangos_decorator_takes_only_json():
    with pytest.raises(InvalidTask, match="cannot be stored as JSON"):
        definition(django_task(add.func), args=ARGS)


def test_size_limit_is_the_backends_and_other_options_are_not_read(settings):
    settings.TASKS = {"default": backend(MAX_JSON_BYTES="1K", BACKOFF="module.being.imported")}

    with pytest.raises(InvalidTask, match="limit of 1,024"):
        definition(add, args=["a" * 2000, ""])
    with pytest.raises(InvalidTask, match="limit of 1,024"):
        definition(nothing, metadata={"a": "a" * 2000})


def test_only_unambiguous_annotations_convert():
    kwargs = {"other": "1", "either": str(ACCOUNT), "unknown": 1}

    assert with_annotated_types(wait.func, False, ["1h30m"], kwargs) == ([timedelta(minutes=90)], kwargs)
    assert with_annotated_types(bill.func, True, [None, 9.9, 3], {}) == ([None, Decimal("9.9"), 3], {})
    with pytest.raises(ValueError, match=r"Argument 'account' of bill\(\): '7' is not a valid uuid"):
        with_annotated_types(bill.func, True, [7], {})


NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ([ACCOUNT, str(ACCOUNT)], str(ACCOUNT)),
        ([NOON, NOON.astimezone(ZoneInfo("Asia/Tokyo"))], "2026-01-02T12:00:00+00:00"),
        ([Decimal("100"), Decimal("100.00"), Decimal("1E2"), 100], "100"),
        ([Decimal("0.0"), Decimal("-0")], "0"),
        ([Decimal("1" * 40)], "1" * 40),
        ([Decimal("1E999999999")], "1E+999999999"),
        ([{"a": [Decimal("1.50")]}, {"a": (Decimal("1.5"),)}], '{"a": ["1.5"]}'),
    ],
)
def test_equal_typed_values_have_the_same_key(values, key):
    assert {resolve_keys(keyed, [value], {}).job_key for value in values} == {key}


@pytest.mark.django_db
@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize(
    "value",
    [ACCOUNT, Decimal("1.50"), NOON.astimezone(ZoneInfo("Asia/Tokyo")), NOON.date(), time(9), timedelta(hours=1)],
    ids=str,
)
def test_scheduled_call_shares_its_order_with_the_same_enqueued_call(value, by_name):
    args, kwargs = ([], {"key": value}) if by_name else ([value], {})
    schedule = Schedule.for_task(in_order, "ordered", "@daily", args=args, kwargs=kwargs)
    schedule.save()
    first = in_order.enqueue(value)

    assert schedule.run_now().is_new
    admit()

    assert Job.objects.get(status="pending").pk == first.job_id


def test_format_spec_in_a_key_applies_to_the_typed_value():
    monthly = task(job_key="{value:%Y-%m}")(keyed.func)

    assert resolve_keys(monthly, [NOON], {}).job_key == "2026-01"


def test_debounce_cannot_have_a_relative_run_after():
    with pytest.raises(InvalidTask, match="cannot be combined with run_after"):
        keyed.using(if_exists="debounce", delay="1m", max_delay="5m", run_after=60)


def test_a_schedule_cannot_be_created_for_a_task_that_workers_would_not_find(monkeypatch):
    monkeypatch.setattr(registry, "_found", {})
    monkeypatch.delattr(nothing.module_path)

    with pytest.raises(InvalidTask, match="No worker could run this task"):
        Schedule.for_task(nothing, "lost", "@daily")


def test_a_scheduled_call_may_be_as_large_as_the_backend_allows(settings):
    settings.TASKS = {"default": backend(MAX_JSON_BYTES="2M")}
    args = ["x" * 1_200_000, ""]

    assert Schedule.for_task(add, "large", "@daily", args=args).args == args


def test_a_set_of_arguments_gets_a_warning(monkeypatch):
    monkeypatch.setattr(schedules, "declared", {})
    monkeypatch.setattr(schedules, "declared_outside_tasks", set())

    with pytest.warns(RuntimeWarning, match="order of the arguments is undefined"):
        schedules.schedule("@daily", name="unordered", args={1, 2})(add)
