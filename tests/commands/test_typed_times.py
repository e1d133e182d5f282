"""A Unix time is never read as a delay, and commands accept the times that they print."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_pgqueue.core.times import parse_when
from django_pgqueue.models import Job, Pause, TaskPause
from django_pgqueue.overrides import list_overrides, override_limit
from django_pgqueue.testing import run_jobs
from tests.support.admin_pages import LIST, make_job, run_action
from tests.support.app.buggy_tasks import wait_until_reset
from tests.support.app.tasks import add

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

NOW = 1_800_000_000
CALLS = {
    "reschedule a job": lambda value: Job.objects.get().reschedule(value),
    "reschedule jobs": lambda value: Job.objects.all().reschedule(value),
    "spread": lambda value: Job.objects.all().requeue(spread=value),
    "prune": lambda value: Job.objects.prune(value),
    "override": lambda value: override_limit("limit:a", max_running=1, duration=value),
}


@pytest.mark.parametrize("value", [NOW, NOW + 0.5, str(NOW), NOW * 1_000])
@pytest.mark.parametrize("name", CALLS)
def test_methods_refuse_a_unix_time(name, value):
    add.using(run_after="1h").enqueue(1, 2)
    before = Job.objects.get().available_at

    with pytest.raises(ValueError, match=r"Unix time|Enter a date and time"):
        CALLS[name](value)

    assert Job.objects.get().available_at == before


@pytest.mark.parametrize(
    "words",
    [
        "reschedule {id} --to",
        "requeue --all --spread",
        "pause default --for",
        f"pause-task {add.module_path} --for",
        f"enqueue {add.module_path} --args [1,2] --run-after",
    ],
)
def test_commands_refuse_a_unix_time(pgqueue, words):
    job_id = add.enqueue(1, 2).id

    with pytest.raises(CommandError, match=r"Unix time|Enter a date and time|30 years"):
        pgqueue(*words.format(id=job_id).split(), str(NOW), code=None)

    assert Job.objects.get().available_at < timezone.now()
    assert not (Pause.objects.exists() or TaskPause.objects.exists())


def test_the_admin_refuses_a_unix_time(admin):
    job = Job.objects.get(pk=add.enqueue(1, 2).id)

    response = run_action(admin, "reschedule", job, when=str(NOW), confirmed="yes")

    assert "Enter a date and time" in response.content.decode()


@pytest.mark.parametrize("value", [timedelta(days=20_000), "20000d"])
def test_decades_can_still_be_spelled_out(value):
    assert parse_when(value) == 20_000 * 86_400


def test_decades_that_are_spelled_out_are_not_taken_for_a_unix_time_later(pgqueue, admin):
    job = make_job("failed")

    assert "0 done job(s) deleted" in pgqueue("prune", "--older-than", "20000d")
    pgqueue("limit", "limit:a", "--max-running", "1", "--for", "20000d")
    pgqueue("requeue", "--all", "--spread", "20000d")
    run_action(admin, "requeue", make_job("failed"), spread="20000d", confirmed="yes")
    run_action(admin, "reschedule", job, when="20000d", confirmed="yes")

    assert not Job.objects.filter(status="failed").exists()
    assert Job.objects.get(pk=job.pk).available_at > timezone.now() + timedelta(days=19_999)


def test_the_admin_takes_decades_for_a_pause_or_an_override(admin):
    admin.post(f"{LIST}groups/override/", {"group": "limit:a", "max_running": 0, "duration": "18250d"})
    admin.post(f"{LIST}tasks/pause/", {"task": add.module_path, "duration": "18250d"})

    [override] = list_overrides()
    assert min(override.until, TaskPause.objects.get().until) > timezone.now() + timedelta(days=365)


PAUSES = {
    "limit limit:a --max-running 0": lambda: [each.until for each in list_overrides()],
    "pause default": lambda: [each.until for each in Pause.objects.all()],
    f"pause-task {add.module_path}": lambda: [each.until for each in TaskPause.objects.all()],
}


@pytest.mark.parametrize("value", [7_200, "7200", "2h", timedelta(hours=2)])
@pytest.mark.parametrize("words", PAUSES)
def test_call_command_takes_any_duration_as_a_keyword(pgqueue, words, value):
    pgqueue(*words.split(), seconds=value)

    assert [round((until - timezone.now()) / timedelta(hours=1)) for until in PAUSES[words]()] == [2]


@pytest.mark.parametrize("value", ["soon", str(NOW)])
@pytest.mark.parametrize("words", PAUSES)
def test_call_command_explains_an_invalid_duration(pgqueue, words, value):
    with pytest.raises(CommandError, match="--for must be"):
        pgqueue(*words.split(), seconds=value)

    assert PAUSES[words]() == []


@pytest.mark.parametrize("text", ["1e20", "inf", "0.5"])
def test_the_duration_of_an_override_is_limited(pgqueue, text):
    with pytest.raises(CommandError, match="duration must be from 1 to"):
        pgqueue("limit", "limit:a", "--max-running", "0", "--for", text)


@pytest.mark.parametrize("how", ["Snooze", "Retry", "backoff"])
def test_a_task_that_gives_a_unix_time_gets_the_default_delay(caplog, how):
    wait_until_reset.enqueue(how, NOW)

    run_jobs()

    job = Job.objects.get()
    assert job.available_at < timezone.now() + timedelta(minutes=1)
    assert "looks like a Unix time" in caplog.text + (job.last_error or "")


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "America/Sao_Paulo", "Asia/Kathmandu", "America/Chicago"])
@pytest.mark.parametrize("time", ["2030-05-17T09:30Z", "2030-10-27T00:30Z", "2030-10-27T01:30Z"])
def test_commands_accept_the_time_that_they_print(pgqueue, settings, zone, time):
    settings.TIME_ZONE = zone
    job_id = add.enqueue(1, 2).id
    printed = re.search(r"New time: (.*)\.", pgqueue("reschedule", job_id, "--to", time))[1]
    pgqueue("reschedule", job_id, "--to", "1h")

    pgqueue("reschedule", job_id, "--to", printed)
    pgqueue("enqueue", add.module_path, "--args", "[1, 2]", "--run-after", printed.replace(":00 ", " "))

    assert [job.available_at for job in Job.objects.all()] == [datetime.fromisoformat(time)] * 2


def test_only_utc_and_the_current_zone_are_known_by_name(settings):
    settings.TIME_ZONE = "Europe/Berlin"

    for name in ("utc", "GMT", "Z"):
        assert parse_when(f"2030-05-17 09:30 {name}") == datetime(2030, 5, 17, 9, 30, tzinfo=UTC)
    for text in ("2030-05-17 09:30 CST", "2030-05-17 09:30 CET", "2030-05-17 09:30 pm", "2030-05-17 09:30+02:00 UTC"):
        with pytest.raises(ValueError, match="Enter a date and time"):
            parse_when(text)
