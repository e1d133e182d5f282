"""Each bulk action changes exactly the jobs that its confirmation page counted, if that page is submitted as it is."""

import pytest

from django_pgqueue.admin import JobAdmin, actions
from django_pgqueue.admin.action_labels import ACTIONS
from django_pgqueue.models import Job, querysets
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import history, rows_of, run_action, text_of
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

TYPED = {"move": {"priority": "5"}, "reschedule": {"when": "3d"}}


def make_job_for(action, **columns):
    status = ACTIONS[action].from_statuses[0]
    if status == "blocked":
        columns["lane"] = "order:a"
    return make_job(status, args=[1, 2], available_at=from_now(HOUR), **columns)


@pytest.mark.system
@pytest.mark.parametrize(("select_across", "count"), [("0", 2), ("1", 3)], ids=["selected", "all matching"])
@pytest.mark.parametrize("action", JobAdmin.actions)
def test_the_page_passes_on_the_selection_and_the_filters(admin, monkeypatch, action, select_across, count):
    monkeypatch.setattr(actions, "CONFIRMATION_THRESHOLD", 1)
    jobs = [make_job_for(action) for _ in range(3)]
    make_job_for(action, queue_name="slow")

    page = run_action(admin, action, *jobs[:2], query="?queue=default", select_across=select_across)
    assert [row[1] for row in rows_of(text_of(page), "pgqueue-impact")[-2:]] == [str(count)] * 2
    assert history() == []
    submit_form(page, **TYPED.get(action, {}))

    assert sorted(entry[0] for entry in history()) == [job.pk for job in jobs[:count]]


def test_the_page_counts_the_jobs_whose_key_is_taken(admin):
    *_, job = (make_job(status, job_key=key) for status, key in [("pending", "a"), ("failed", "a"), ("failed", "b")])

    page = text_of(run_action(admin, "requeue", job, select_across="1"))

    assert rows_of(page, "pgqueue-impact")[-2:] == [
        ["Skipped because another job has the same key", "1"],
        ["Jobs that will be changed", "1"],
    ]


def test_jobs_that_are_due_do_not_count_for_run_now(admin):
    make_job(available_at=ago(HOUR))

    page = run_action(admin, "run_now", make_job_for("run_now"), select_across="1")

    assert (page.context["matching"], page.context["changing"]) == (1, 1)


def test_a_job_that_arrives_during_the_action_is_left_alone(admin, monkeypatch):
    monkeypatch.setattr(querysets, "BATCH_ROWS", 2)
    jobs = [make_job() for _ in range(5)]
    page = run_action(admin, "cancel", jobs[0], query="?queue=default", select_across="1")
    monkeypatch.setattr(actions, "log_many", lambda *arguments: make_job())

    submit_form(page)

    assert set(Job.objects.filter(status="cancelled")) == set(jobs)
    assert Job.objects.filter(status="pending").count() > 1
