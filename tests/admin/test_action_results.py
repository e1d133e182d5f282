"""After an action, the message says what has happened, and the page leads on to the right place."""

import re
from html import unescape

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import CommandError
from django.db import connection
from django.db.models.signals import post_save, pre_save
from django.test.utils import CaptureQueriesContext

from django_pgqueue.admin import JobAdmin, schedule_actions
from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.models import Effect, Job, Pause, Schedule, ScheduleProgress, TaskPause, Worker
from django_pgqueue.overrides import list_overrides, override_limit
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, messages_of, page_of, run_action, shown_ids, text_of
from tests.support.app.admin_tasks import log_in
from tests.support.features.monitoring import make_worker
from tests.support.features.schedules import make_schedule
from tests.support.jobs import NOON, TASK_PATH, make_attempt, make_job, make_jobs, primary_keys

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def apply_to_all(admin, page, action):
    data = {"action": action, "_selected_action": 0, "select_across": "1"}
    return messages_of(admin.post(f"{OVERVIEW}{page}/", data, follow=True))


def link_to(response, label):
    return unescape(re.search(rf'href="([^"]*)"[^>]*>\s*{label}', text_of(response))[1])


@pytest.mark.parametrize(("column", "reason"), [("seen_at", "sends no heartbeat"), ("stopped_at", "was skipped")])
def test_stopping_a_dead_worker_is_no_success(admin, column, reason):
    make_worker()
    Worker.objects.update(**{column: NOON})

    [(level, text)] = apply_to_all(admin, "worker", "drain")

    assert level == "warning" and reason in text


def test_enabling_a_schedule_that_was_removed_from_the_code_is_no_success(admin):
    make_schedule(is_enabled=False, fingerprint="f", retired_at=NOON)

    [(level, text)] = apply_to_all(admin, "schedule", "switch_on")

    assert level == "warning" and "removed from the code" in text


@pytest.mark.parametrize(("status", "sentence"), [("held", "will resume"), ("failed", "only if you requeue it")])
def test_an_answer_says_what_happens_to_the_job(admin, status, sentence):
    job = make_job(status)
    effect = Effect.objects.create(key="charge", token="t", status="unknown", job_id=job.pk, held_jobs=[job.pk])

    [(_, text)] = messages_of(submit_form(admin.get(f"{OVERVIEW}effect/{effect.pk}/change/"), answer="happened"))

    assert sentence in text and Job.objects.get().status == ("pending" if status == "held" else "failed")


def test_a_pause_without_a_duration_is_refused_and_ends_no_other(admin, admin_user, pgqueue):
    paused_queues.pause(connection, "default", "default", admin_user.username)

    page = admin.post(f"{OVERVIEW}pause/add/", {"queue_name": "default", "hours": 0})
    with pytest.raises(CommandError, match="more than 0"):
        pgqueue("pause", "default", "--for", "0", "--by", admin_user.username)

    assert "at least one second" in text_of(page) and Pause.objects.get().until is None


@pytest.mark.parametrize("name", ["user", "password"])
@pytest.mark.parametrize(
    ("stored", "typed", "saved"),
    [
        ("10115", "80331", "80331"),
        ("10115", '"80331"', "80331"),
        ("10115", "1.50", "1.50"),
        ("10115", "true", "true"),
        ("10115", "null", "10115"),
        ("10115", "[1]", "10115"),
        (10115, "80331", 80331),
    ],
)
def test_an_argument_that_held_text_keeps_text(admin, name, stored, typed, saved):
    job = make_job(task_path=log_in.module_path, kwargs={"user": "ada", "password": "secret"} | {name: stored})

    submit_form(admin.get(f"{LIST}{job.pk}/edit/"), **{f"argument-{name}": typed})

    assert Job.objects.get().kwargs[name] == saved


def test_many_schedules_are_disabled_in_batches_with_one_message_for_each_outcome(admin, monkeypatch):
    monkeypatch.setattr(schedule_actions, "BATCH_ROWS", 20)
    schedules = [make_schedule(name=f"digest {number}", is_enabled=number > 0) for number in range(41)]
    changed_at = dict(Schedule.objects.values_list("pk", "changed_at"))

    with CaptureQueriesContext(connection) as queries:
        messages = apply_to_all(admin, "schedule", "switch_off")

    assert messages == [
        ("info", "The schedule “digest 0” was already in that state."),
        ("success", "40 schedules were disabled."),
    ]
    assert sum(query["sql"].startswith(("UPDATE", "INSERT")) for query in queries) == 6
    assert not Schedule.objects.filter(is_enabled=True) and LogEntry.objects.count() == 40
    # Workers notice a change by this time.
    assert [each for each in Schedule.objects.all() if each.changed_at == changed_at[each.pk]] == schedules[:1]


@pytest.mark.parametrize("signal", [pre_save, post_save], ids=["pre_save", "post_save"])
def test_a_receiver_learns_of_each_schedule_that_is_disabled(admin, request, signal):
    enabled, saved = make_schedule(name="digest"), []
    make_schedule(name="disabled", is_enabled=False)

    def receiver(instance, **kwargs):
        saved.append((instance, instance.is_enabled))

    signal.connect(receiver, sender=Schedule)
    request.addfinalizer(lambda: signal.disconnect(receiver, sender=Schedule))
    apply_to_all(admin, "schedule", "switch_off")

    assert saved == [(enabled, False)] and not Schedule.objects.filter(is_enabled=True)


def test_a_receiver_gets_the_signal_of_a_real_save(admin, request, monkeypatch):
    """Packages that track changed fields wrap save(), and rely on that in their receivers."""
    schedule, calls, save = make_schedule(), [], Schedule.save

    def tracking_save(self, **kwargs):
        calls.append("save")
        save(self, **kwargs)

    def receiver(instance, **kwargs):
        calls.append(instance)

    monkeypatch.setattr(Schedule, "save", tracking_save)
    post_save.connect(receiver, sender=Schedule)
    request.addfinalizer(lambda: post_save.disconnect(receiver, sender=Schedule))
    apply_to_all(admin, "schedule", "switch_off")

    assert calls == ["save", schedule]


@pytest.mark.django_db(transaction=True)
def test_after_run_now_the_last_run_has_the_time_of_that_job(admin):
    schedule = make_schedule()
    ScheduleProgress.objects.create(schedule=schedule, planned_for=NOON, last_at=NOON)

    page = text_of(admin.post(f"{OVERVIEW}schedule/{schedule.pk}/run_now/", follow=True))

    [last_run] = re.findall(r"<dt>Last run</dt>(.*?)</dd>", page, re.DOTALL)
    assert f"job {Job.objects.get().pk}" in last_run and f"{NOON:%Y-%m-%d}" not in last_run


@pytest.mark.parametrize("cause", ["fingerprint=f", "error=builtins.KeyError"])
def test_after_trying_a_few_the_other_tabs_find_them(admin, cause):
    for job_id in primary_keys(make_jobs(3, "failed")):
        make_attempt(Job(pk=job_id), error_class="builtins.KeyError")
    question = run_action(admin, "requeue", Job(pk=0), query=f"?status=failed&{cause}", select_across="1")

    tabs = {tab.label: tab.url for tab in submit_form(question, limit=1).context["cl"].tabs()}

    assert [len(shown_ids(admin.get(LIST + tabs[name]))) for name in ("pending", "failed", "All")] == [1, 2, 3]


@pytest.mark.parametrize(
    "button", ["job/{job}/requeue/", "job/{job}/requeue_dependencies/", "job/tasks/resume/", "job/groups/reset/"]
)
def test_logging_in_after_a_button_leads_to_its_page_and_changes_nothing(client, admin_user, button):
    job = make_job("failed")
    paused_tasks.pause(connection, TASK_PATH, "ada")
    override_limit("limit:a", max_running=0)
    login = client.post(OVERVIEW + button.format(job=job.pk), {"task": TASK_PATH, "group": "limit:a"}, follow=True)

    response = submit_form(login, username=admin_user.username, password="password")

    assert "Nothing was changed" in text_of(response)
    assert (Job.objects.get().status, TaskPause.objects.count(), len(list_overrides())) == ("failed", 1, 1)
    assert "{job}" not in button or response.redirect_chain[-1][0] == page_of(job)


def test_declining_leads_back_to_the_dead_letters(admin):
    make_attempt(make_job("failed"))

    question = submit_form(admin.get(f"{LIST}dead-letters/"), action="discard")

    assert link_to(question, "No, take me back") == f"{LIST}dead-letters/"


@pytest.mark.parametrize("back_url", ["https://example.com/", "//example.com/", "javascript:alert(1)"])
def test_declining_never_leads_to_another_site(admin, back_url):
    question = run_action(admin, "discard", make_job("failed"), back_url=back_url)

    assert link_to(question, "No, take me back") == LIST


def test_discarding_the_whole_last_page_keeps_the_filter(admin, monkeypatch):
    monkeypatch.setattr(JobAdmin, "list_per_page", 2)
    make_jobs(5, "failed")
    make_job("done")
    [last] = shown_ids(admin.get(f"{LIST}?status=failed&p=3"))

    response = submit_form(run_action(admin, "discard", Job(pk=last), query="?status=failed&p=3"))

    shown = response.context["cl"]
    assert (shown.result_count, shown.page_num, len(shown.result_list)) == (4, 2, 2)
