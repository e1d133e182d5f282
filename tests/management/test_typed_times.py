"""A Unix time is never read as a delay. Commands accept the times that they print, and say how they read others."""

import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_pgqueue.core.times import parse_when
from django_pgqueue.models import Job, Pause, TaskPause
from django_pgqueue.overrides import list_overrides, override_limit
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, messages_of, run_action
from tests.support.app.action_tasks import refund
from tests.support.app.buggy_tasks import wait_until_reset
from tests.support.app.tasks import add
from tests.support.jobs import make_job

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
    job = Job.objects.get(pk=add.enqueue(1, 2).job_id)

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


@pytest.mark.parametrize(("text", "seconds"), [("14:30:00", 52_200), ("20300517", 20_300_517), ("1430", 1_430)])
@pytest.mark.parametrize(("flag", "column"), [("--run-after", "available_at"), ("--expires", "expires_at")])
def test_enqueue_says_what_became_of_a_duration_that_looks_like_a_time(pgqueue, settings, flag, column, text, seconds):
    settings.TIME_ZONE = "Asia/Tokyo"

    output = pgqueue("enqueue", add.module_path, "--args", "[1, 2]", flag, text)

    job = Job.objects.get()
    time = getattr(job, column)
    assert output == f"Job {job.pk}.\n" and round((time - job.created_at).total_seconds()) == seconds
    assert pgqueue.errors.startswith(f"Warning: {flag} {text} was read as a duration.")
    assert pgqueue.errors.endswith(f" at {timezone.localtime(time):%Y-%m-%d %H:%M:%S} JST.\n")


@pytest.mark.parametrize("text", ["0", "5m", "1 day, 14:30:00", "PT5M", "2090-05-17 09:30"])
def test_enqueue_is_silent_about_a_time_that_is_clear(pgqueue, text):
    pgqueue("enqueue", add.module_path, "--args", "[1, 2]", "--run-after", text)

    assert pgqueue.errors == ""


@pytest.mark.parametrize("text", ["-5", "-0.5", "-1e3"])
def test_enqueue_accepts_a_computed_delay_that_has_just_passed(capsys, text):
    call_command("pgqueue", "enqueue", add.module_path, call_args=[1, 2], run_after=text)

    assert capsys.readouterr() == (f"Job {Job.objects.get().pk}.\n", "")
    run_jobs()
    assert Job.objects.get().return_value == 3


ZONE_WARNING = "A time without an offset was read in the time zone of the old value, as "


@pytest.mark.parametrize(
    ("zone", "text", "result"),
    [
        (UTC, "2030-05-17 09:30", "2030-05-17 09:30:00 UTC. That is 2030-05-17 11:30:00 CEST."),
        (ZoneInfo("Asia/Tokyo"), "2030-05-17 09:30", "2030-05-17 09:30:00 JST. That is 2030-05-17 02:30:00 CEST."),
        (UTC, "9999-12-31 23:59", "9999-12-31 23:59:00 UTC."),
        (UTC, "2030-05-17 09:30+00:00", None),
        (ZoneInfo("Europe/Berlin"), "2030-05-17 09:30", None),
        (None, "2030-05-17 09:30", None),
    ],
)
@pytest.mark.parametrize("option", ["--set=at={}", '--kwargs={{"at": "{}"}}'])
def test_an_edit_says_once_if_it_has_read_a_time_in_another_zone(pgqueue, settings, option, zone, text, result):
    settings.TIME_ZONE = "Europe/Berlin"
    ids = [refund.enqueue(at=datetime(2030, 1, 1, tzinfo=zone)).id for _ in range(2)]

    output = pgqueue("edit-waiting", *ids, option.format(text))

    assert (output, pgqueue.errors) == ("2 edited\n", f"Warning: {ZONE_WARNING}{result}\n" if result else "")
    assert refund.get_result(ids[0]).kwargs == {"at": datetime.fromisoformat(text).replace(tzinfo=zone)}


def test_the_admin_says_if_it_has_read_a_time_in_another_zone(admin, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    job_id = refund.enqueue(at=datetime(2030, 1, 1, tzinfo=UTC)).id

    response = admin.post(f"{LIST}{job_id}/edit/", {"argument-at": "2030-05-17 09:30"}, follow=True)

    text = f"{ZONE_WARNING}2030-05-17 09:30:00 UTC. That is 2030-05-17 11:30:00 CEST."
    assert messages_of(response)[1:] == [("warning", text)]
