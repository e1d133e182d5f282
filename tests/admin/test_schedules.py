"""The page of schedules: who sees what, who may do what, and what a form accepts."""

from datetime import timedelta

import pytest

from django_pgqueue.models import Job, Schedule, ScheduleProgress
from tests.support.admin_pages import history, said, text_of
from tests.support.helpers import here
from tests.support.schedules import make_schedule

LIST = "/admin/django_pgqueue/schedule/"
TASK = "tests.support.app.tasks.add"
FORM = {
    **{"name": "", "task_path": TASK, "args": "[1, 2]", "kwargs": "{}", "tick_argument": "", "expression": "@daily"},
    **{"time_zone": "Europe/Berlin", "every_seconds": "", "missed": "latest"},
}

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def page_of(schedule):
    return f"{LIST}{schedule.pk}/change/"


def of_the_code(**columns):
    return make_schedule(fingerprint="f", name="nightly", **columns)


def errors_of(response):
    assert response.status_code == 200
    return {name: list(errors) for name, errors in response.context["adminform"].form.errors.items()}


# ---- looking


def test_the_list_says_what_runs_when_and_how_the_last_run_ended(admin):
    schedule = make_schedule(expression="30 2 * * mon-fri", time_zone="Europe/Berlin")
    [(now,)] = here("SELECT now()")
    job = Job.objects.create(backend="default", queue_name="default", task_path=TASK, status="failed", finished_at=now)
    ScheduleProgress.objects.create(
        schedule=schedule, planned_for=schedule.changed_at, next_at=now, last_at=now, last_job_id=job.pk
    )

    page = text_of(admin.get(LIST))

    assert "At 02:30 on Monday through Friday (Europe/Berlin)" in page
    assert f'/job/{job.pk}/change/">job {job.pk}</a> <span class="pgqueue-state failed">failed' in page


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(86_400, "every day"), (7_200, "every 2 hours"), (60, "every minute"), (90, "every 90 seconds")],
)
def test_an_interval_is_said_in_words(admin, seconds, text):
    make_schedule(every_seconds=seconds)

    assert f">{text}</span>" in text_of(admin.get(LIST))


def test_a_page_shows_the_next_ten_runs_before_a_worker_has_seen_the_schedule(admin):
    page = text_of(admin.get(page_of(make_schedule())))

    assert page.count("<time ") == 10


@pytest.mark.parametrize(
    ("columns", "state"),
    [({}, "enabled"), ({"is_enabled": False}, "disabled"), ({"retired_at": "2026-01-01T00:00Z"}, "removed from code")],
)
def test_it_says_whether_a_schedule_is_on(admin, columns, state):
    page = text_of(admin.get(page_of(of_the_code(**columns))))

    assert f">{state}</span>" in page
    assert ("<time " in page) == (state == "enabled")


def test_a_list_of_many_asks_as_often_as_one_of_few(admin, django_assert_max_num_queries):
    for number in range(20):
        make_schedule(name=f"schedule {number}")

    with django_assert_max_num_queries(8):
        admin.get(LIST)


# ---- verbs and rights


@pytest.mark.parametrize(("verb", "before", "after"), [("switch_off", True, False), ("switch_on", False, True)])
def test_a_schedule_is_switched_on_its_page(admin, verb, before, after):
    schedule = of_the_code(is_enabled=before)

    response = admin.post(f"{LIST}{schedule.pk}/{verb}/", follow=True)

    assert Schedule.objects.get().is_enabled == after
    assert said(response) == [("success", f"The schedule “nightly” was {'enabled' if after else 'disabled'}.")]
    assert [entry[1] for entry in history()] == ["nightly"]


def test_run_now_makes_a_job_and_no_second_one(admin):
    schedule = of_the_code()

    first = admin.post(f"{LIST}{schedule.pk}/run_now/", follow=True)
    second = admin.post(f"{LIST}{schedule.pk}/run_now/", follow=True)

    job = Job.objects.get()
    assert said(first) == [("success", f"The schedule “nightly” enqueued job {job.pk}.")]
    assert said(second) == [
        ("warning", f"The schedule “nightly” was not run because job {job.pk} has not finished yet.")
    ]


def test_selected_schedules_are_switched_by_an_action(admin):
    schedules = [make_schedule(name=name) for name in "ab"]

    admin.post(LIST, {"action": "switch_off", "_selected_action": [each.pk for each in schedules]})

    assert not Schedule.objects.filter(is_enabled=True).exists()


@pytest.mark.parametrize(
    ("right", "verbs"),
    [
        ("view_schedule", set()),
        ("switch_schedule", {"switch_off"}),
        ("run_schedule", {"run_now"}),
        ("write_schedule", set()),
    ],
)
def test_each_verb_has_its_right(make_staff, right, verbs):
    client = make_staff("view_schedule", right)
    schedule = of_the_code()

    page = text_of(client.get(page_of(schedule)))
    allowed = {
        verb
        for verb in ("switch_on", "switch_off", "run_now")
        if client.post(f"{LIST}{schedule.pk}/{verb}/").status_code == 302
    }

    assert {verb for verb in ("switch_off", "run_now") if f"/{verb}/" in page} == verbs
    assert allowed - {"switch_on"} == verbs
    assert client.get(f"{LIST}add/").status_code == (200 if right == "write_schedule" else 403)


def test_without_a_right_there_is_no_page(viewer):
    assert viewer.get(LIST).status_code == 403


def test_what_the_code_has_is_neither_edited_nor_deleted_here(admin):
    schedule = of_the_code()

    assert admin.post(page_of(schedule), FORM).status_code == 403
    assert admin.post(f"{LIST}{schedule.pk}/delete/", {"post": "yes"}).status_code == 403


def test_what_the_code_no_longer_has_can_be_deleted(admin):
    schedule = of_the_code(retired_at="2026-01-01T00:00Z")

    admin.post(f"{LIST}{schedule.pk}/delete/", {"post": "yes"})

    assert not Schedule.objects.exists()


# ---- making one


def test_a_schedule_is_made_of_a_known_task(admin):
    assert f'<option value="{TASK}">' in text_of(admin.get(f"{LIST}add/"))

    response = admin.post(f"{LIST}add/", FORM | {"task_path": "tests.support.app.tasks.send_receipt", "args": "[7]"})

    assert response.status_code == 302
    made = Schedule.objects.get()
    assert (made.name, made.args, made.timing) == (
        "tests.support.app.tasks.send_receipt",
        [7],
        ("@daily", None, "Europe/Berlin"),
    )
    assert (made.backend, made.queue_name, made.priority, made.max_attempts) == ("default", "email", 20, 2)
    assert (made.is_enabled, made.fingerprint) == (True, None)


@pytest.mark.parametrize(
    ("changes", "field", "sentence"),
    [
        ({"task_path": "tests.support.app.tasks.missing"}, "task_path", "is not a task there"),
        ({"task_path": "os.system"}, "task_path", "is not in a module of an installed app"),
        ({"args": "[1]"}, "args", "cannot be called with these arguments"),
        ({"args": '{"a": 1}'}, "args", "must be a JSON array"),
        ({"expression": "0 0 30 2 *"}, "expression", "never happens"),
        ({"time_zone": "Mars/Base"}, "expression", "There is no time zone"),
        ({"every_seconds": "60"}, "__all__", "and not both"),
        ({"expression": ""}, "__all__", "and not both"),
        ({"expression": "", "every_seconds": "0"}, "every_seconds", "from 1 second"),
        ({"name": "taken"}, "name", "with this name already exists"),
    ],
)
def test_what_could_not_work_is_refused(admin, changes, field, sentence):
    make_schedule(name="taken")

    errors = errors_of(admin.post(f"{LIST}add/", FORM | changes))

    assert sentence in " ".join(errors[field])
    assert Schedule.objects.count() == 1


def test_of_an_edited_schedule_only_what_was_changed_is_written(admin):
    schedule = make_schedule(expression="@daily", time_zone="Europe/Berlin", task_path=TASK, args=[1, 2])
    before = schedule.changed_at
    form = FORM | {"name": "by hand", "expression": "@hourly"}
    schedule.switch(on=False)  # while the form was open

    assert admin.post(page_of(schedule), form).status_code == 302

    schedule.refresh_from_db()
    assert (schedule.expression, schedule.is_enabled) == ("@hourly", False)
    assert schedule.changed_at - before < timedelta(minutes=1) and schedule.changed_at > before
