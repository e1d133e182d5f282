"""Beat entries become native schedules."""

import sys
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import wraps
from itertools import islice
from types import FunctionType
from unittest.mock import Mock

import pytest
from celery import Task
from celery.app.defaults import DEFAULTS
from celery.app.utils import Settings
from celery.beat import Scheduler
from celery.schedules import crontab, schedule
from django.db import DataError
from kombu import Exchange, Queue

from django_pgqueue import registry, schedules
from django_pgqueue.contrib.celery import beat
from django_pgqueue.models import Job, Schedule
from django_pgqueue.schedules import Timing
from django_pgqueue.testing import run_jobs

from .helpers import TASKS, marks
from .project import tasks

pytestmark = pytest.mark.django_db


class Custom(schedule):
    def is_due(self, last_run_at):
        return True, 1


def declare(app, **entries):
    app.conf.beat_schedule = entries
    beat.declare_schedules.cache_clear()
    assert registry.import_task_modules()
    return {name: each for name, each in schedules.declared.items() if each.task.module_path.startswith("celery:")}


def tick(declared):
    Schedule.objects.create(backend="default", name=declared.name, **declared.definition(5)).run_now()


def test_a_tick_cannot_change_the_arguments_of_the_next(app):
    app.conf.beat_schedule = {"sum": {"task": f"{TASKS}.total", "schedule": 60, "args": [[1, 2]]}}
    ([numbers], _), _ = beat.call_of_tick(app, [[1, 2]], {}, {beat.ENTRY: "sum"})

    numbers.clear()  # as a custom apply_async() may

    assert app.conf.beat_schedule["sum"]["args"] == [[1, 2]]


def test_an_entry_becomes_a_schedule_of_its_own_task(app):
    entry = {
        "task": "mail.send",
        "schedule": crontab(30, 2),
        "options": {"priority": 3, "expires": 60, "time_limit": 9},
    }

    declared = declare(app, nightly=entry)["nightly"]
    tick(declared)

    job = Job.objects.get()
    assert (declared.timing, declared.overlap) == (Timing("30 2 * * *", None, "Europe/Berlin"), True)
    assert (job.task_path, job.queue_name, job.priority, job.timeout) == ("celery:mail.send", "email", 3, 9)
    assert job.expires_at is not None


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_an_entry_keeps_the_queue_priority_and_time_limit_of_its_task(app):
    @app.task(name="reports.build", queue="slow", priority=4, time_limit=90, shared=False)
    def build(): ...

    try:
        declared = declare(app, nightly={"task": "reports.build", "schedule": 60})["nightly"]
        tick(declared)
    finally:
        app.tasks.unregister("reports.build")

    job = Job.objects.get()
    assert (job.queue_name, job.priority, job.timeout or declared.task.timeout) == ("slow", 4, 90)


def test_a_tick_runs_with_the_options_of_its_entry_and_can_be_found_by_its_celery_id(app):
    options = {"headers": {"tenant": "a"}, "link": tasks.note.si("linked"), "countdown": 60}
    tick(declare(app, often={"task": f"{TASKS}.describe_request", "schedule": 5.0, "options": options})["often"])

    run_jobs()
    job = Job.objects.get()
    assert job.status == "pending"
    job.run_now()
    run_jobs()

    expected = {"id": job.job_key, "retries": 0, "celery_beat_task": True, "tenant": "a"}
    assert (app.AsyncResult(job.job_key).get(timeout=1), marks()) == (expected, ["linked"])


def test_a_tick_passes_the_arguments_of_its_entry_unchanged(app):
    kwargs = {"zz": -0.0, "a": 1e20}
    tick(declare(app, often={"task": f"{TASKS}.show", "schedule": 5, "args": (-0.0,), "kwargs": kwargs})["often"])

    [result] = run_jobs()

    assert result.return_value == repr(((-0.0,), kwargs))


def test_a_tick_keeps_its_arguments_when_the_entry_changes(app):
    entry = {"task": f"{TASKS}.show", "schedule": 5, "args": [Decimal(1)], "kwargs": {"a": b"x"}}
    tick(declare(app, often=entry)["often"])

    entry["args"] = [2]

    assert run_jobs()[0].return_value == repr(((Decimal(1),), {"a": b"x"}))


@pytest.mark.parametrize(("disabled", "status"), [(["often"], "cancelled"), ([], "done")])
def test_a_tick_is_skipped_while_django_celery_beat_has_disabled_its_entry(app, monkeypatch, disabled, status):
    tick(declare(app, often={"task": "mail.send", "schedule": 1})["often"])
    monkeypatch.setattr(beat, "apps", Mock())
    query = beat.apps.get_app_config().get_model()._default_manager.filter
    query.return_value.values_list.return_value = disabled

    run_jobs()

    assert Job.objects.get().status == status
    query.assert_called_once_with(name__in=["often"], enabled=False)


def test_a_tick_that_the_base_class_refuses_is_skipped(app, monkeypatch):
    def refuse(*args, **kwargs):
        raise RuntimeError("duplicate")

    monkeypatch.setattr(tasks.Hooks, "apply_async", refuse, raising=False)
    tick(declare(app, often={"task": f"{TASKS}.with_hooks", "schedule": 5, "args": [0]})["often"])

    run_jobs()

    job = Job.objects.get()
    assert job.status == "cancelled" and "duplicate" in job.last_error


@pytest.mark.parametrize(("base", "error"), [(tasks.Hooks, TypeError), (tasks.Hooks, DataError), (Task, RuntimeError)])
def test_another_error_in_sending_a_tick_is_a_dead_letter(app, monkeypatch, base, error):
    monkeypatch.setattr(base, "apply_async", Mock(side_effect=error), raising=False)
    tick(declare(app, often={"task": f"{TASKS}.with_hooks", "schedule": 5, "args": [0]})["often"])

    run_jobs()

    assert Job.objects.get().status == "failed"


def test_a_tick_that_the_base_class_drops_runs_nothing(app, monkeypatch):
    monkeypatch.setattr(tasks.Hooks, "apply_async", lambda *args, **kwargs: None, raising=False)
    tick(declare(app, often={"task": f"{TASKS}.with_hooks", "schedule": 5, "args": [0]})["often"])

    run_jobs()

    assert (Job.objects.get().status, marks()) == ("done", [])


def test_a_waiting_tick_still_runs_here_after_switching_back(app, monkeypatch):
    tick(declare(app, often={"task": f"{TASKS}.note", "schedule": 5, "args": ["here"]})["often"])

    with app.connection("memory://") as other:
        monkeypatch.setattr(app, "producer_or_acquire", lambda producer=None, **options: producer or other.Producer())
        run_jobs()

    assert marks() == ["here"]


def test_a_tick_keeps_the_key_that_prevents_an_overlap():
    schedule = Schedule.for_task(
        registry.find(f"celery:{TASKS}.count_down"), "a", "@daily", args=[1], kwargs={"countdown": 600}
    )
    schedule.save()
    schedule.run_now()

    run_jobs()

    assert not schedule.run_now().is_new


def test_a_custom_scheduler_is_reported_until_the_project_has_chosen(app, caplog):
    app.conf.beat_scheduler = "shop.beat:PerTenant"
    entry = {"task": "mail.send", "schedule": 60}

    assert list(declare(app, often=entry)) == ["often"]
    assert "beat_scheduler is shop.beat:PerTenant" in caplog.text
    app.conf.broker_transport_options = {"schedules": True}
    assert beat.scheduler_warning(app) is None


@pytest.mark.parametrize("method", ["apply_entry", "apply_async"])
def test_a_wrapper_of_the_scheduler_is_reported(app, monkeypatch, method):
    app.conf.beat_schedule = {"often": {"task": "mail.send", "schedule": 60}}

    monkeypatch.setattr(Scheduler, method, wraps(getattr(Scheduler, method))(lambda *args: None))

    assert f"{__name__} wraps beat's Scheduler.{method}()" in beat.scheduler_warning(app)


@pytest.mark.parametrize(
    ("module", "settings", "reason"),
    [
        ("shop", {"beat_scheduler": None}, None),
        ("shop", {"beat_scheduler": "celery.beat.PersistentScheduler", "broker_transport_options": None}, None),
        ("shop", {"redbeat_redis_url": "redis://"}, "RedBeat"),
        ("tenant_schemas_celery.app", {}, "public schema"),
        ("tenant_schemas_celery.app", {"beat_schedule": {}}, None),
    ],
)
def test_packages_that_need_celery_beat_are_reported(module, settings, reason):
    app = type(
        "App", (), {"__module__": module, "conf": Settings({"beat_schedule": {"a": {}}, **settings}, [DEFAULTS])}
    )()

    warning = beat.scheduler_warning(app)

    assert reason in warning if reason else warning is None


@pytest.mark.parametrize("monitors", [False, True])
def test_sentrys_wrapper_of_the_scheduler_is_reported_only_if_it_monitors(app, monkeypatch, monitors):
    app.conf.beat_schedule = {"often": {"task": "mail.send", "schedule": 60}}
    monkeypatch.setitem(sys.modules, "sentry_sdk", sdk := Mock())
    sdk.get_client().get_integration().monitor_beat_tasks = monitors
    monkeypatch.setattr(Scheduler, "apply_entry", FunctionType(tick.__code__, {"__name__": "sentry_sdk.beat"}))

    assert bool(beat.scheduler_warning(app)) == monitors


def test_old_results_are_cleaned_up_as_by_beat(app):
    app.conf.result_expires = timedelta(days=1)

    tick(declare(app)["celery.backend_cleanup"])

    assert (Schedule.objects.get().expression, Schedule.objects.get().keys["expires_in"]) == ("0 4 * * *", 12 * 3_600)
    assert [result.status for result in run_jobs()] == ["SUCCESSFUL"]


@pytest.mark.parametrize(("backend", "expires_by_itself"), [(None, False), ("django-db", True)])
def test_no_cleanup_is_declared_where_beat_has_none(app, monkeypatch, backend, expires_by_itself):
    monkeypatch.setattr(app.backend, "supports_autoexpire", expires_by_itself)
    app.conf.update(result_expires=60, result_backend=backend)

    assert declare(app) == {}


def test_an_entry_needs_a_schedule_but_its_task_may_be_on_other_workers(app, caplog):
    elsewhere = {"task": "elsewhere", "schedule": 60, "options": {"expires": 0}}

    assert list(declare(app, bad={"task": "mail.send"}, good=elsewhere)) == ["good"]
    assert "It has no 'schedule'" in caplog.text


@pytest.mark.parametrize(
    "when",
    [
        crontab(0, 9, day_of_month="1-7", day_of_week="mon"),
        crontab(0, 0, day_of_month="*/2", day_of_week="sun,sat"),
        crontab("*/45", "22-2"),
        crontab("*/15", "*/3", month_of_year="*/3"),
        crontab(5, 4, day_of_week="*/2"),
    ],
    ids=repr,
)
def test_a_cron_expression_matches_the_same_times_as_the_crontab(when):
    start = datetime(2026, 12, 27, tzinfo=UTC)
    days = (start + timedelta(days=number) for number in range(1_000))
    expected = (
        day.replace(hour=hour, minute=minute)
        for day in days
        if day.day in when.day_of_month and day.isoweekday() % 7 in when.day_of_week and day.month in when.month_of_year
        for hour in sorted(when.hour)
        for minute in sorted(when.minute)
    )

    ticks = Timing.parse(beat.cron_expression(when), time_zone="UTC").upcoming(start - timedelta(seconds=1), 20)

    assert ticks == list(islice(expected, 20))


@pytest.mark.parametrize(
    "expression",
    ["*/15 9-17 * * 1-5", "0,25,50 1,2,4 * * *", "5,20,35,50 0,12 1,11,21,31 1,4,7,10 *", "0,10,20 * * * 0,2,4,6"],
)
def test_a_crontab_is_written_with_steps_and_ranges_only_where_they_are_exact(expression):
    minute, hour, day, month, weekday = expression.split()

    assert beat.cron_expression(crontab(minute, hour, weekday, day, month)) == expression


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"schedule": Custom(5)}, "not Custom"),
        ({"schedule": type("Early", (crontab,), {"remaining_estimate": print})()}, "not Early"),
        *(({"schedule": seconds}, "whole number of seconds") for seconds in (0, 0.5, 1.5)),
        ({"schedule": timedelta(days=999)}, "seconds"),
        ({"options": {"priority": "high"}}, "high"),
        ({"schedule": crontab(nowfun=datetime.now)}, "nowfun"),
        ({"args": [object()]}, "not JSON serializable"),
        ({"options": {"queue": "nowhere"}}, "'nowhere' is not in"),
    ],
)
def test_an_entry_that_cannot_be_translated_is_logged_and_the_others_run(app, caplog, changes, reason):
    entry = {"task": "mail.send", "schedule": 60}

    declared = declare(app, bad=entry | changes, good=entry)

    assert list(declared) == ["good"]
    assert "The beat entry 'bad' does not run" in caplog.text and reason in caplog.text


@pytest.mark.parametrize("changes", [{"broker_url": "memory://"}, {"broker_transport_options": {"schedules": False}}])
def test_nothing_is_declared_while_celery_beat_is_responsible(app, changes):
    app.conf.update(changes)

    assert declare(app, entry={"task": "mail.send", "schedule": 60}) == {}


DIRECT, TOPIC = Exchange("beat_direct"), Exchange("beat_topic", "topic")


@pytest.fixture
def route_entry(app, settings):
    """Return a function that routes a task and declares an entry for it."""
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": []}}
    app.amqp.queues.add(Queue("videos", DIRECT, "video"))
    app.amqp.queues.add(Queue("feeds", TOPIC, "feed.#"))
    app.amqp.queues.add(Queue("urgent", TOPIC, "*.urgent"))

    def route(destination, options=None):
        app.conf.update(task_routes={tasks.show.name: destination})
        return declare(app, entry={"task": tasks.show.name, "schedule": 60, "options": options}).get("entry")

    return route


@pytest.mark.parametrize(
    ("route", "options"),
    [
        ({"priority": 3}, {}),
        ({"priority": 3}, {"priority": 0, "queue": "videos"}),
        ({"queue": None, "serializer": "json"}, {}),
        ("videos", {}),
        ({"queue": "feeds"}, {}),
        ({"routing_key": "video"}, {}),
        ({"exchange": DIRECT.name, "routing_key": "video", "priority": 2}, {}),
        ({"exchange": TOPIC, "routing_key": "feed.import"}, {}),
        ({"queue": "feeds", "routing_key": "mail.urgent"}, {}),
        ({"queue": Queue("unlisted", TOPIC, "unlisted")}, {}),
        ({"exchange": TOPIC.name, "routing_key": "feed.urgent"}, {}),
        ({}, {"exchange": DIRECT.name, "routing_key": "video"}),
    ],
)
def test_a_tick_is_routed_like_a_call(route_entry, route, options):
    def run():
        run_jobs(raise_errors=True)
        return sorted(Job.objects.values_list("queue_name", "priority", "status"))

    tick(route_entry(route, options))
    scheduled = run()
    Job.objects.all().delete()

    tasks.show.apply_async(**options)

    assert scheduled == run()


@pytest.mark.parametrize(
    ("route", "reason"),
    [
        ({"exchange": DIRECT.name}, "neither a queue nor a routing key"),
        ({"exchange": DIRECT.name, "routing_key": "audio"}, "No queue in task_queues is bound"),
        ({"queue": Queue("all", Exchange("beat_fanout", "fanout"))}, "cannot broadcast"),
    ],
)
def test_a_route_that_fails_for_a_call_is_refused_with_its_reason(route_entry, caplog, route, reason):
    assert route_entry(route) is None

    assert reason in caplog.text
    with pytest.raises(Exception, match=r"queue"):
        tasks.show.delay()


def test_a_tick_for_several_queues_waits_in_the_one_that_it_names(route_entry):
    """The others may have no worker."""
    tick(route_entry({"queue": "urgent", "routing_key": "feed.urgent"}))

    assert Job.objects.get().queue_name == "urgent"
