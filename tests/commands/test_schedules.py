"""``manage.py pgqueue schedules`` and ``pgqueue enqueue``."""

import json

import pytest
from django.core.management import CommandError, call_command

from django_pgqueue.models import Job, Schedule
from tests.support.schedules import make_schedule

pytestmark = pytest.mark.django_db


@pytest.fixture
def pgqueue(capsys):
    """Call the command and return what it printed."""

    def call(*arguments):
        call_command("pgqueue", *arguments)
        return capsys.readouterr().out

    return call


def test_schedules_are_listed_with_next_run(pgqueue):
    assert pgqueue("schedules") == "There are no schedules. Those defined in code appear when a worker starts.\n"
    make_schedule(name="nightly", expression="30 2 * * *", time_zone="Europe/Berlin")
    make_schedule(name="often", is_enabled=False)

    [nightly, often] = pgqueue("schedules").splitlines()

    assert nightly.startswith("on ") and nightly.endswith("nightly: At 02:30 every day (Europe/Berlin)")
    assert often.startswith("off ") and often.endswith("often: every minute")


def test_schedules_are_enabled_disabled_and_run(pgqueue):
    make_schedule(name="nightly")

    [row] = json.loads(pgqueue("schedules", "--off", "nightly", "--json"))
    assert (row["state"], row["next"]) == ("off", "")
    pgqueue("schedules", "--on", "nightly", "--run", "nightly")

    assert Schedule.objects.get().is_enabled
    assert Job.objects.get().task_path == "tests.support.app.tasks.nothing"
    with pytest.raises(CommandError, match="has not finished yet"):
        pgqueue("schedules", "--run", "nightly")
    with pytest.raises(CommandError, match="There is no schedule 'daily'"):
        pgqueue("schedules", "--off", "daily")


def test_enqueue_creates_job(pgqueue):
    printed = pgqueue("enqueue", "tests.support.app.tasks.add", "--args", "[1]", "--kwargs", '{"b": 2}')

    job = Job.objects.get()
    assert printed == f"Job {job.pk}.\n"
    assert (job.args, job.kwargs) == ([1], {"b": 2})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["os.system"], "not in a module of an installed app"),
        (["tests.support.app.tasks.add"], "cannot be called with these arguments"),
        (["tests.support.app.tasks.add", "--args", "{}"], "must be a JSON array"),
        (["tests.support.app.tasks.add", "--args", "one"], "invalid"),
    ],
)
def test_enqueue_rejects_invalid_call(pgqueue, arguments, message):
    with pytest.raises(CommandError, match=message):
        pgqueue("enqueue", *arguments)

    assert not Job.objects.exists()
