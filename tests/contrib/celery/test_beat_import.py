"""``pgqueue_import_beat``, with stand-ins for the rows of django-celery-beat. test_packages.py has the real package."""

import json
from datetime import UTC, datetime
from io import BytesIO, TextIOWrapper
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.schedules import schedule
from django.core.management import call_command

from django_pgqueue.contrib.celery import beat, beat_import
from django_pgqueue.contrib.celery.management.commands import pgqueue_import_beat
from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.features.schedules import make_schedule
from tests.support.helpers import backend

from .helpers import TASKS

pytestmark = pytest.mark.django_db

PAST, FUTURE = datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC)
CRON_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")


def periodic_task(**changes):
    empty = dict.fromkeys(["queue", "exchange", "routing_key", "priority", "crontab_id", "clocked_id"])
    times = {"schedule": schedule(300), "one_off": False, "start_time": None, "expires": None, "expire_seconds": None}
    call = {"task": f"{TASKS}.show", "args": "[]", "kwargs": "{}", "headers": "{}"}
    return SimpleNamespace(**{"name": "report", "enabled": True, **empty, **times, **call, **changes})


def with_crontab(**fields):
    crontab = SimpleNamespace(**dict.fromkeys(CRON_FIELDS, "*") | fields, timezone="Asia/Tokyo")
    return {"crontab_id": 1, "crontab": crontab}


@pytest.fixture
def import_beat(monkeypatch):
    """Return a function that imports the given rows, and returns the lines of the output."""
    apps = Mock()
    for module in (beat_import, pgqueue_import_beat):
        monkeypatch.setattr(module, "apps", apps)

    def call(*rows, flags=()):
        apps.get_app_config().get_model().objects.order_by.return_value = rows
        with TextIOWrapper(BytesIO(), "ascii") as output:
            call_command(pgqueue_import_beat.Command(), *flags, stdout=output)
            output.seek(0)
            return output.read().splitlines()

    return call


@pytest.mark.parametrize("field", CRON_FIELDS)
def test_each_field_of_a_crontab_is_kept(import_beat, field):
    import_beat(periodic_task(**with_crontab(**{field: "3"})))

    imported = Schedule.objects.get()
    assert imported.expression.split() == ["3" if each == field else "*" for each in CRON_FIELDS]
    assert imported.time_zone == "Asia/Tokyo"


def test_a_crontab_has_the_zone_of_the_app_if_beat_ignores_its_own(import_beat, settings):
    settings.DJANGO_CELERY_BEAT_TZ_AWARE = False

    import_beat(periodic_task(**with_crontab()))

    assert Schedule.objects.get().time_zone == "Europe/Berlin"


def test_a_job_has_the_arguments_and_options_of_the_row(import_beat):
    routing = {"queue": "slow", "exchange": "slow", "routing_key": "slow", "priority": 4}
    import_beat(periodic_task(args="[1]", kwargs='{"a": 2}', headers='{"tenant": "a"}', expire_seconds=600, **routing))

    Schedule.objects.get(every_seconds=300, overlap=True, is_enabled=True).run_now()

    job = Job.objects.get()
    headers = {"tenant": "a", "periodic_task_name": "report", "celery_beat_task": True}
    assert (job.args, job.kwargs, job.queue_name, job.priority) == ([1], {"a": 2}, "slow", 4)
    assert json.loads(job.metadata[beat.OPTIONS]) == {**routing, "headers": headers}
    assert round((job.expires_at - job.available_at).total_seconds(), -2) == 600


@pytest.mark.parametrize("empty", [None, ""])
def test_empty_fields_leave_the_routing_to_celery(import_beat, empty):
    fields = dict.fromkeys(["queue", "exchange", "routing_key", "args", "kwargs", "headers"], empty)
    import_beat(periodic_task(task="mail.send", start_time=PAST, priority=0, **fields))

    Schedule.objects.get().run_now()

    assert json.loads(Job.objects.get().metadata[beat.OPTIONS]).keys() == {"headers", "priority"}
    assert run_jobs()[0].return_value == ["mail.send", "email", 0, None]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"task": "removed"}, "No Celery task is registered"),
        ({"one_off": True}, "runs only once"),
        ({"clocked_id": 1}, "runs only once"),
        ({"expires": FUTURE}, "start or end time"),
        ({"start_time": FUTURE}, "start or end time"),
        (with_crontab(minute="1,,2"), "crontab is invalid"),
        (with_crontab(minute=None), "cronspec"),
        ({"args": "[1"}, "args are not valid JSON"),
        ({"args": '{"a": 1}'}, "args must be a JSON array"),
        ({"kwargs": "[1]"}, "kwargs must be a JSON object"),
        ({"headers": "[1]"}, "headers must be a JSON object"),
    ],
)
def test_a_row_that_cannot_be_translated_is_reported_and_the_others_are_imported(import_beat, changes, reason):
    lines = import_beat(periodic_task(name="bad", **changes), periodic_task())

    assert lines[0].startswith("Cannot import 'bad'") and reason in lines[0]
    assert (lines[-1], Schedule.objects.get().name) == ("Imported 1, skipped 0, cannot import 1.", "report")


def test_what_workers_already_run_is_skipped(import_beat, app):
    app.conf.beat_schedule = {name: {"task": "mail.send", "schedule": 60} for name in ("on", "off")}
    make_schedule(name="stored")
    make_schedule(name="elsewhere", backend="other")
    rows = [periodic_task(name=name, enabled=name != "off") for name in ("off", "on", beat.CLEANUP, "stored")]

    lines = import_beat(*rows, periodic_task(name="elsewhere", enabled=False))

    assert [beat.DISABLED_HINT in line for line in lines[:2]] == [True, False]
    assert lines[-1] == "Imported 1, skipped 4, cannot import 0."
    assert not Schedule.objects.get(backend="default", name="elsewhere").is_enabled


@pytest.mark.django_db(databases=["default", "other"])
def test_schedules_are_imported_once_into_the_chosen_backend(import_beat, app, settings):
    settings.TASKS = {"default": backend(), "second": backend("default", DATABASE="other")}
    app.conf.broker_transport_options = {"backend": "second"}

    outcomes = [import_beat(periodic_task())[0].split()[0] for _ in range(2)]

    assert (outcomes, Schedule.objects.using("other").get().backend) == (["Imported", "Skipped"], "second")


def test_a_dry_run_only_reports(import_beat):
    lines = import_beat(periodic_task(name="café"), flags=["--dry-run"])

    assert lines[0].startswith(r"Would import 'caf\xe9'")
    assert not Schedule.objects.exists()


@pytest.mark.parametrize(
    "changes",
    [
        {"schedule": 0.5},
        {"args": ["\0"]},
        {"task": "removed"},
        {"options": {"exchange": "unbound", "routing_key": "unbound"}},
    ],
)
def test_an_entry_that_workers_refuse_is_reported(import_beat, app, changes):
    app.conf.beat_schedule = {"report": {"task": "mail.send", "schedule": 60, **changes}}

    assert import_beat(periodic_task())[0].startswith("Cannot import 'report': It is in beat_schedule, but")


def test_workers_are_not_said_to_take_entries_that_they_ignore(import_beat, app):
    app.conf.beat_schedule = {"report": {"task": "mail.send", "schedule": 60}}
    app.conf.update(broker_transport_options={"schedules": False}, result_expires=None)

    entry, cleanup, _ = import_beat(periodic_task(), periodic_task(name=beat.CLEANUP))

    assert "workers ignore" in entry and "needs no cleanup" in cleanup
