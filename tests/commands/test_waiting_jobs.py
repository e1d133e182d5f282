"""Editing and rescheduling a waiting job, with ``pgqueue`` and in the admin."""

import re

import pytest

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin_pages import LIST, messages_of, page_of, run_action, text_of
from tests.support.app.action_tasks import step, unique, variadic

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def test_the_released_edit_leaves_waiting_jobs_to_the_new_command(pgqueue):
    job_id = unique.using(run_after="1d").enqueue(7, "01234").id

    pgqueue("edit", job_id, "--set", "note=56789", code=1)
    assert "edit-waiting" in pgqueue.errors
    assert pgqueue("edit-waiting", job_id, "--set", "note=56789") == "1 edited\n"
    assert pgqueue("reschedule", job_id, "--to", "0") == "1 rescheduled\n"

    assert [result.args for result in run_jobs()] == [[7, "56789"]]


def test_the_type_of_a_new_value_comes_from_a_job_that_is_edited(pgqueue):
    unique.enqueue(6, 1234)
    run_jobs()
    unique.enqueue(7, "01234")

    pgqueue("edit-waiting", *Job.objects.values_list("pk", flat=True), "--set", "note=56789", code=1)

    assert [result.args for result in run_jobs()] == [[7, "56789"]]


def test_a_job_in_its_order_is_skipped_with_the_reason(pgqueue, admin):
    job_id = step.enqueue("a").id

    assert "order key" in pgqueue("reschedule", job_id, "--to", "2h", code=1)
    [(_, message)] = messages_of(run_action(admin, "reschedule", Job(pk=job_id), when="2h", confirmed="yes"))
    assert "joined its order" in message


def test_the_form_keeps_a_masked_value_and_never_shows_it(admin):
    url = f"{LIST}{variadic.enqueue(1, password='correct horse').id}/edit/"
    assert "correct horse" not in text_of(admin.get(url))

    admin.post(url, {"argument-first": "2", "argument-password": '"********"'})

    job = Job.objects.get()
    assert (job.args, job.kwargs) == ([2], {"password": "correct horse"})
    assert "correct horse" not in text_of(admin.get(page_of(job))) + text_of(admin.get(f"{LIST}{job.pk}/history/"))


@pytest.mark.parametrize(
    ("action", "data", "message"),
    [
        ("edit", {"argument-order_id": "8"}, "would change its job key"),
        ("reschedule", {"when": "2h"}, "Choose an earlier time"),
        ("reschedule", {"when": "0030-01-01 09:00"}, "four digits"),
    ],
)
def test_the_form_explains_a_refusal(admin, action, data, message):
    job_id = unique.using(expires="1h").enqueue(7).id

    assert message in text_of(admin.post(f"{LIST}{job_id}/{action}/", data))
    assert Job.objects.get().history is None


@pytest.mark.parametrize("select_across", ["0", "1"])
def test_a_refused_bulk_action_keeps_the_input_and_the_selection(admin, select_across):
    job = Job(pk=unique.using(run_after="30m", expires="1h").enqueue(7).id)

    page = run_action(admin, "reschedule", job, when="2h", select_across=select_across, confirmed="yes")

    assert "Choose an earlier time" in text_of(page)
    inputs = dict(re.findall(r'<input type="\w+" name="(\w+)" value="(\w+)"', page.content.decode()))
    assert (inputs["when"], inputs["select_across"]) == ("2h", select_across)
    assert not run_jobs()

    admin.post(LIST, {**inputs, "when": "0"})

    assert [result.args for result in run_jobs()] == [[7]]
