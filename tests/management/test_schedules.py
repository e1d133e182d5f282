"""``manage.py pgqueue schedules``."""

import json

import pytest
from django.core.management import CommandError

from django_pgqueue.models import Job, Schedule, ScheduleProgress
from tests.support.features.schedules import make_schedule
from tests.support.jobs import NOON

pytestmark = pytest.mark.django_db


def test_schedules_are_listed_with_next_run(pgqueue):
    assert pgqueue("schedules") == "There are no schedules. Those defined in code appear when a worker starts.\n"
    make_schedule(name="nightly", expression="30 2 * * *", time_zone="Europe/Berlin")
    make_schedule(name="often", is_enabled=False)

    [nightly, often] = pgqueue("schedules").splitlines()

    assert nightly.startswith("on ") and nightly.endswith("nightly: At 02:30 every day (Europe/Berlin)")
    assert often.startswith("off ") and often.endswith("often: every minute")


def test_json_has_each_schedule_in_the_order_of_names(pgqueue):
    make_schedule(name="old", fingerprint="f", retired_at=NOON)
    nightly = make_schedule(name="nightly")
    ScheduleProgress.objects.create(schedule=nightly, planned_for=nightly.changed_at, next_at=NOON, last_job_id=7)

    first, second = json.loads(pgqueue("schedules", "--json"))

    assert [first[name] for name in ("name", "runs", "last_job_id", "problem")] == ["nightly", "every minute", 7, ""]
    assert (second["state"], second["last_job_id"]) == ("retired", None)


def test_each_flag_can_be_repeated(pgqueue):
    for name in "abcd":
        make_schedule(name=name, is_enabled=name in "ab")

    rows = json.loads(pgqueue("schedules", "--off=a", "--off=b", "--on=c", "--on=d", "--run=a", "--run=c", "--json"))

    assert ([row["state"] for row in rows], Job.objects.count()) == (["off", "off", "on", "on"], 2)


def test_schedules_are_enabled_disabled_and_run(pgqueue):
    make_schedule(name="nightly")

    [row] = json.loads(pgqueue("schedules", "--off", "nightly", "--json"))
    assert (row["state"], row["next"]) == ("off", "")
    printed = pgqueue("schedules", "--on", "nightly", "--run", "nightly")

    assert printed.startswith(f"Enqueued job {Job.objects.get().pk} for 'nightly'.\non ")
    assert Schedule.objects.get().is_enabled
    assert Job.objects.get().task_path == "tests.support.app.tasks.nothing"
    with pytest.raises(CommandError, match="has not finished yet"):
        pgqueue("schedules", "--run", "nightly")
    with pytest.raises(CommandError, match="There is no schedule 'daily'"):
        pgqueue("schedules", "--off", "daily")


def test_run_alone_prints_only_its_job(pgqueue):
    make_schedule(name="nightly")
    make_schedule(name="other")

    printed = pgqueue("schedules", "--run", "nightly")

    assert printed == f"Enqueued job {Job.objects.get().pk} for 'nightly'.\n"


def test_run_reports_the_job_in_json(pgqueue):
    make_schedule(name="nightly")
    make_schedule(name="often")

    rows = json.loads(pgqueue("schedules", "--run", "often", "--json"))

    assert [row["enqueued_job_id"] for row in rows] == [None, Job.objects.get().pk]


def test_a_misspelled_name_changes_no_schedule(pgqueue):
    make_schedule(name="nightly")

    with pytest.raises(CommandError, match=r"no schedule 'nighty'. Did you mean 'nightly'"):
        pgqueue("schedules", "--off", "nightly", "--run", "nighty")

    assert Schedule.objects.get().is_enabled
