"""An action changes what its page described, even if more has happened since the page was opened."""

import pytest
from django.db import connection

from django_pgqueue import Quota
from django_pgqueue.admin import changelist
from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.models import Job, Pause, QuotaState, TaskPause
from django_pgqueue.overrides import list_overrides, override_limit
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, history, messages_of, run_action, text_of
from tests.support.helpers import run_sql
from tests.support.jobs import TASK_PATH, make_jobs, primary_keys

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def ask_for_all(admin, action, status):
    return run_action(admin, action, Job(pk=0), query=f"?status={status}", select_across="1")


@pytest.mark.parametrize(
    ("action", "status"), [("discard", "failed"), ("run_again", "done"), ("cancel", "pending"), ("unhold", "held")]
)
def test_only_the_counted_jobs_change(admin, action, status):
    counted = primary_keys(make_jobs(3, status))
    page = ask_for_all(admin, action, status)
    make_jobs(2, status)

    submit_form(page)

    assert sorted(entry[0] for entry in history()) == counted


def test_a_counted_job_that_no_longer_matches_is_left(admin):
    held, pending = primary_keys(make_jobs(2))
    page = ask_for_all(admin, "cancel", "pending")
    Job.objects.get(pk=held).hold()

    submit_form(page)

    assert dict(Job.objects.values_list("pk", "status")) == {held: "held", pending: "cancelled"}


def test_beyond_the_counted_jobs_those_that_have_failed_since_are_left(admin, monkeypatch):
    monkeypatch.setattr(changelist, "COUNTED_ROWS", 2)
    [later], _ = primary_keys(make_jobs(1)), primary_keys(make_jobs(3, "failed"))
    page = ask_for_all(admin, "discard", "failed")
    run_sql("UPDATE django_pgqueue_job SET status = 'failed', finished_at = clock_timestamp() WHERE id = %s", [later])

    submit_form(page)

    assert Job.objects.get().pk == later


@pytest.mark.parametrize("is_replaced", [False, True])
class TestEndingAPause:
    def test_of_a_group(self, admin, is_replaced):
        override_limit("limit:a", max_running=1)
        page = admin.get(f"{LIST}groups/")
        if is_replaced:
            override_limit("limit:a", max_running=0)

        [(level, _)] = messages_of(submit_form(page, group="limit:a"))

        assert (level, len(list_overrides())) == (("warning", 1) if is_replaced else ("success", 0))

    def test_of_a_task(self, admin, is_replaced):
        paused_tasks.pause(connection, TASK_PATH, "ada")
        page = admin.get(f"{LIST}tasks/")
        if is_replaced:
            paused_tasks.pause(connection, TASK_PATH, "bob")

        [(level, _)] = messages_of(submit_form(page, task=TASK_PATH))

        assert (level, TaskPause.objects.count()) == (("warning", 2) if is_replaced else ("success", 0))

    def test_of_a_queue(self, admin, is_replaced):
        shown = paused_queues.pause(connection, "default", "default", "ada")
        if is_replaced:
            paused_queues.pause(connection, "default", "default", "ada")

        response = admin.post(f"{OVERVIEW}pause/", {"action": "resume", "_selected_action": shown}, follow=True)

        [(level, _)] = messages_of(response)
        assert (level, Pause.objects.count()) == (("warning", 1) if is_replaced else ("success", 0))

    @pytest.mark.django_db(transaction=True)
    def test_of_a_quota(self, admin, is_replaced):
        quota = Quota("partner", "10/s")
        quota.pause(60)
        page = admin.get(f"{LIST}groups/")
        if is_replaced:
            quota.pause(3600)

        [(level, _)] = messages_of(submit_form(page, quota=QuotaState.objects.get().pk))

        is_paused = QuotaState.objects.get().paused_until is not None
        assert (level, is_paused) == ("warning" if is_replaced else "success", is_replaced)


@pytest.mark.parametrize("had_override", [False, True])
def test_the_form_for_a_limit_shows_a_newer_override_before_it_replaces_it(admin, had_override):
    if had_override:
        override_limit("limit:a", max_running=1)
    page = admin.get(f"{LIST}groups/override/?group=limit:a")
    override_limit("limit:a", max_running=0, note="an incident")

    page = submit_form(page, max_running=2)
    assert "an incident" in text_of(page) and list_overrides()[0].limits.max_running == 0
    submit_form(page)

    assert list_overrides()[0].limits.max_running == 2
