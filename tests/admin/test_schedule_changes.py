"""What happens to a schedule's options when it gets another task, and to its jobs when it is stopped."""

import pickle
import re
from datetime import date, datetime, timedelta
from html import unescape
from zoneinfo import ZoneInfo

import pytest
from django.contrib.admin import site
from django.contrib.messages import get_messages

from django_pgqueue.admin import ScheduleAdmin
from django_pgqueue.models import Job, Schedule, ScheduleProgress
from django_pgqueue.testing import assert_enqueued, run_jobs
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import OVERVIEW, messages_of, text_of
from tests.support.app.admin_tasks import log_in
from tests.support.app.edit_tasks import (
    apologize,
    report,
    report_again,
    report_or_apologize,
    report_quickly,
    report_texts,
)
from tests.support.features.schedules import make_schedule
from tests.support.jobs import NOON, make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

LIST = f"{OVERVIEW}schedule/"
IN_BERLIN = datetime(2031, 1, 5, 9, tzinfo=ZoneInfo("Europe/Berlin"))
FILTERS = {"days": [date(2031, 1, 4)]}


def stored_schedule(task, **columns):
    schedule = Schedule.for_task(task, "nightly", "@daily", args=[IN_BERLIN], kwargs={"filters": FILTERS})
    vars(schedule).update(columns)
    schedule.save()
    return schedule


def page_of(client, schedule):
    return client.get(f"{LIST}{schedule.pk}/change/")


def run_with_task(client, schedule, task, **typed):
    """Change the task of *schedule*, and run it. Return the job and its result."""
    assert submit_form(page_of(client, schedule), task_path=task.module_path, **typed).redirect_chain
    Schedule.objects.get().run_now()
    return Job.objects.get(), *run_jobs()


def help_for_task(page):
    return unescape(re.search(r'id="id_task_path_helptext">(.*?)</div>', text_of(page), re.S)[1])


# Another task


@pytest.mark.parametrize("old_path", [report.module_path, "renamed.tasks.report"])
def test_the_timeout_expiry_metadata_and_types_stay(admin, old_path):
    schedule = stored_schedule(report.using(timeout=90, expires=600, metadata={"shop": "acme"}), task_path=old_path)

    job, result = run_with_task(admin, schedule, report_again)

    assert (job.task_path, job.timeout, job.metadata) == (report_again.module_path, 90, {"shop": "acme"})
    assert job.expires_at - job.created_at == pytest.approx(timedelta(seconds=600), abs=timedelta(seconds=30))
    assert (result.args, result.args[0].tzinfo, result.kwargs) == ([IN_BERLIN], IN_BERLIN.tzinfo, {"filters": FILTERS})


@pytest.mark.parametrize("edits_first", [False, True])
def test_options_from_using_stay_although_the_old_decorator_has_the_same(admin, edits_first):
    schedule = stored_schedule(report_quickly.using(timeout=90).using(expires="10m").using(priority=1))
    if edits_first:
        assert submit_form(page_of(admin, schedule), kwargs='{"filters": {}}').redirect_chain
    assert "loses the maximum of 5 attempts," in help_for_task(page_of(admin, schedule))

    job, _ = run_with_task(admin, schedule, report_again)

    assert job.timeout == 90
    assert job.expires_at - job.created_at == pytest.approx(timedelta(seconds=600), abs=timedelta(seconds=30))


@pytest.mark.parametrize(
    ("task", "lost"),
    [
        (report_quickly.using(priority=1), "the timeout of 90 s, the expiry after 10 min and"),
        (report_or_apologize, f"the dead letter handler {apologize.module_path} and"),
    ],
)
def test_the_old_decorators_options_are_named_and_then_lost(admin, task, lost):
    schedule = stored_schedule(task)
    assert f"the schedule loses {lost}" in help_for_task(page_of(admin, schedule))

    job, _ = run_with_task(admin, schedule, report_again)

    assert (job.timeout, job.expires_at, job.on_dead_letter) == (None, None, None)


def test_a_task_with_its_own_timeout_given_again_is_equal_and_is_matched():
    task = report_quickly.using(timeout=90)

    task.enqueue(IN_BERLIN, FILTERS)

    assert task == report_quickly and pickle.dumps(task) == pickle.dumps(report_quickly)
    assert assert_enqueued(task, IN_BERLIN, FILTERS)


def test_the_new_tasks_annotations_keys_and_attempts_apply(admin):
    job, result = run_with_task(admin, stored_schedule(report.using(order_key="mine", max_attempts=9)), report_texts)

    assert (job.job_key, job.lane, job.max_attempts) == ("texts", None, 2)
    assert result.args[0].startswith("2031-01-05T09:00:00+01:00")
    assert result.kwargs == {"filters": {"days": ["2031-01-04"]}}


def test_an_argument_that_changes_too_is_not_read_like_the_old_one(admin):
    _, result = run_with_task(admin, stored_schedule(report), report_again, kwargs='{"filters": {"days": ["monday"]}}')

    assert result.kwargs == {"filters": {"days": ["monday"]}}


def test_the_form_names_what_the_schedule_would_lose(admin):
    schedule = stored_schedule(report.using(job_key="<b>mine", order_key="shop:7", max_attempts=9))

    page = page_of(admin, schedule)

    assert "<b>mine" not in text_of(page)
    assert (
        "the schedule loses the job key “<b>mine”, the concurrency group “order:shop:7” with its order or limits and "
        "the maximum of 9 attempts,"
    ) in help_for_task(page)
    assert "loses" not in help_for_task(admin.get(f"{LIST}add/"))


def test_the_keys_that_the_form_names_have_no_secrets(admin):
    task = log_in.using(job_key="a:correct-horse", order_key="b:correct-horse")
    schedule = Schedule.for_task(task, "log in", "@daily", args=["ada", "correct-horse"])
    schedule.save()

    assert re.findall("“(.*?)”", help_for_task(page_of(admin, schedule))) == ["a:********", "order:b:********"]


@pytest.mark.parametrize(
    ("task", "lost"),
    [
        (report, None),
        (report.using(order_key="mine"), "“order:mine”"),
        (report.using(max_attempts=1), "the maximum of 1 attempt,"),
        (report_quickly.using(timeout=90, expires=600), None),
        (report_quickly.using(expires=600), "the timeout of"),
        (report_quickly.using(timeout=90), "the expiry after"),
        (report_or_apologize, "the dead letter handler"),
    ],
)
def test_an_editable_list_refuses_a_task_with_which_something_would_be_lost(admin, monkeypatch, task, lost):
    monkeypatch.setattr(ScheduleAdmin, "list_display", ("name", "task_path"))
    monkeypatch.setattr(ScheduleAdmin, "list_editable", ("task_path",))
    stored_schedule(task)

    page = submit_form(admin.get(LIST), _save="", **{"form-0-task_path": report_again.module_path})

    assert Schedule.objects.get().task_path == (task if lost else report_again).module_path
    assert lost is None or lost in text_of(page)


# Disabling and deleting


def job_of(schedule, key_suffix="", status="pending"):
    return make_job(status, task_path=schedule.task_path, job_key=f"schedule {schedule.pk}{key_suffix}").pk


def warned_jobs(page):
    """The jobs that the page's warnings link to."""
    warnings = " ".join(re.findall(r'<li class="warning">(.*?)</li>', text_of(page)))
    return [int(each) for each in re.findall(r'/job/(\d+)/change/">job \1<', warnings)]


STOPS = {
    "button": lambda client, pk: client.post(f"{LIST}{pk}/switch_off/", follow=True),
    "list": lambda client, pk: client.post(LIST, {"action": "switch_off", "_selected_action": pk}, follow=True),
    "question": lambda client, pk: client.get(f"{LIST}{pk}/delete/"),
    "deletion": lambda client, pk: client.post(f"{LIST}{pk}/delete/", {"post": "yes"}, follow=True),
}


@pytest.mark.parametrize("stop", STOPS.values(), ids=STOPS)
class TestStoppingASchedule:
    def test_its_unfinished_jobs_are_named(self, admin, stop):
        schedule = make_schedule()
        last = make_job("running", job_key="the task's own").pk
        ScheduleProgress.objects.create(schedule=schedule, planned_for=NOON, last_job_id=last)
        requeued, overlapping = job_of(schedule), job_of(schedule, f" {NOON}", "held")
        job_of(schedule, status="failed"), job_of(schedule, "0"), job_of(make_schedule(name="other"))

        page = stop(admin, schedule.pk)

        assert warned_jobs(page) == [last, requeued, overlapping]
        assert "3 unfinished jobs are not affected" in text_of(page)

    def test_overlapping_manual_runs_and_those_of_a_former_task_are_named(self, admin, stop):
        schedule = stored_schedule(report, overlap=True)
        ids = [job_of(schedule, f" {NOON}"), schedule.run_now().id, schedule.run_now().id]
        assert submit_form(page_of(admin, schedule), task_path=report_again.module_path).redirect_chain
        ids.append(Schedule.objects.get().run_now().id)
        report.enqueue(IN_BERLIN, FILTERS)

        assert warned_jobs(stop(admin, schedule.pk)) == ids
        assert len(run_jobs()) == 5

    def test_a_finished_job_is_not_mentioned(self, admin, stop):
        schedule = make_schedule()
        ScheduleProgress.objects.create(schedule=schedule, planned_for=NOON, last_job_id=job_of(schedule, "", "done"))

        assert "not affected" not in text_of(stop(admin, schedule.pk))


def test_a_site_without_the_job_admin_names_the_job_without_a_link(admin, monkeypatch):
    job_id = (schedule := stored_schedule(report)).run_now().id
    monkeypatch.delitem(site._registry, Job)

    response = admin.post(f"{LIST}{schedule.pk}/delete/", {"post": "yes"})

    [warning] = [str(each) for each in get_messages(response.wsgi_request) if f"job {job_id}" in str(each)]
    assert "href" not in warning


def test_enabling_mentions_no_job(admin):
    schedule = make_schedule(is_enabled=False)
    job_of(schedule)

    page = admin.post(f"{LIST}{schedule.pk}/switch_on/", follow=True)

    assert [level for level, _ in messages_of(page)] == ["success"]


def test_the_command_prints_how_to_cancel_the_job(pgqueue):
    job_id = job_of(make_schedule(name="nightly"))

    pgqueue("schedules", "--off", "nightly")

    assert f"Disabling 'nightly' doesn't affect the unfinished job {job_id}." in pgqueue.errors
    assert pgqueue(*pgqueue.errors.partition("manage.py pgqueue ")[2].split()) == "1 cancelled\n"
    pgqueue("schedules", "--off", "nightly")
    assert pgqueue.errors == ""
