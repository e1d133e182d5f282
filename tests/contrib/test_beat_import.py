"""Import the rows of django-celery-beat. It limits Django's version, so it is installed without its dependencies."""

import json
import os
import sys

import pytest
from django.core.management import CommandError, call_command

from tests.support.documents import ROOT
from tests.support.packages import FOLDER
from tests.support.projects import Project, new_database

PACKAGES = ("django-celery-beat==2.9.*", "django-timezone-field==7.*", "cron-descriptor==1.*", "python-crontab==3.*")
SCRIPT = """
import io, json
import django
django.setup()
from django.core.management import call_command
from django.utils.timezone import now
from django_celery_beat.models import *
from django_pgqueue.models import Schedule
from django_pgqueue.monitoring.doctor import examine
from django_pgqueue.testing import run_jobs

def run(*flags):
    call_command("pgqueue_import_beat", *flags, stdout=(output := io.StringIO()))
    return [output.getvalue().splitlines(), Schedule.objects.count()]

call_command("migrate", verbosity=0)
often = {"task": "mail.send", "interval": IntervalSchedule.objects.create(every=5, period="minutes")}
monday = CrontabSchedule.objects.create(minute=0, hour=9, day_of_month="1-7", day_of_week=1, timezone="Asia/Tokyo")
add = PeriodicTask.objects.create
add(name="cron", task="tests.contrib.project.tasks.add", crontab=monday, args="[1]", kwargs='{"y": 2}', enabled=False)
add(name="interval", headers='{"tenant": "a"}', priority=4, **often)
add(name="broken", args="[1", **often)
add(name="ends", expires=now(), **often)
add(name="once", task="mail.send", one_off=True, clocked=ClockedSchedule.objects.create(clocked_time=now()))
add(name="removed", **often | {"task": "removed"})
add(name="celery.backend_cleanup", **often)

seen = {"doctor": [each.text for each in examine("default") if each.kind.endswith("W008")]}
seen |= {"dry": run("--dry-run"), "first": run(), "again": run()}
columns = ("name", "expression", "every_seconds", "time_zone", "queue_name", "priority", "is_enabled")
seen["rows"] = list(Schedule.objects.order_by("name").values_list(*columns))
for schedule in Schedule.objects.all():
    schedule.run_now()
seen["results"] = [result.return_value for result in run_jobs()]
print(json.dumps(seen))
"""


def test_the_command_needs_django_celery_beat():
    from django_pgqueue.contrib.celery.management.commands.pgqueue_import_beat import Command

    with pytest.raises(CommandError, match="Keep django_celery_beat in INSTALLED_APPS"):
        call_command(Command())


@pytest.mark.package
@pytest.mark.django_db
def test_periodic_tasks_are_imported_once_and_the_rest_are_named():
    from tests.settings import database_url

    target = FOLDER / "django-celery-beat"
    if not (target / "django_celery_beat").exists():
        Project(ROOT, {}).run(
            sys.executable, "-m", "pip", "install", "-qq", "--no-deps", f"--target={target}", *PACKAGES
        )

    with new_database("beat") as (name, _):
        environment = {
            "DJANGO_SETTINGS_MODULE": "tests.contrib.project.settings",
            "DATABASE_URL": database_url,
            "TEST_DATABASE": name,
            "MORE_APPS": "django_celery_beat",
            "PYTHONPATH": f"{ROOT}{os.pathsep}{target}",
        }
        seen = json.loads(Project(ROOT, environment).run(sys.executable, "-c", SCRIPT).splitlines()[-1])

    lines, count = seen["first"]
    assert seen["doctor"] == [
        "These periodic tasks of django-celery-beat don't run: broken, cron, ends, interval, once, removed."
    ]
    assert (seen["dry"][0][-1], seen["dry"][1]) == ("Would import 2, skipped 1, cannot import 4.", 0)
    assert (lines[-1], count) == ("Imported 2, skipped 1, cannot import 4.", 2)
    assert (seen["again"][0][-1], seen["again"][1]) == ("Imported 0, skipped 3, cannot import 4.", 2)
    assert [line.split("'")[1] for line in lines if line.startswith("Cannot")] == ["broken", "ends", "once", "removed"]
    assert seen["rows"] == [
        ["cron", "0 9 1-7 * +1", None, "Asia/Tokyo", "default", 0, False],
        ["interval", "", 300, "UTC", "email", 4, True],
    ]
    assert seen["results"] == [["mail.send", "email", 4, "a"], 3]
