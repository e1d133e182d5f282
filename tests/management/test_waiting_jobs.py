"""Editing and rescheduling a waiting job, with ``pgqueue`` and in the admin."""

import json
import re
from datetime import UTC, datetime

import pytest
from django.core.management import CommandError

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, messages_of, page_of, run_action, text_of
from tests.support.app.action_tasks import latest, refund, step, unique, variadic
from tests.support.database.rows import locked
from tests.support.helpers import job_ids

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def test_the_released_edit_leaves_waiting_jobs_to_the_new_command(pgqueue):
    job_id = unique.using(run_after="1d").enqueue(7, "01234").id

    pgqueue("edit", job_id, "--set", "note=56789", code=1)
    assert "edit-waiting" in pgqueue.errors
    assert pgqueue("edit-waiting", job_id, "--set", "note=56789") == "1 edited\n"
    assert pgqueue("reschedule", job_id, "--to", "0").startswith("1 rescheduled\n")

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
        *[("reschedule", {"when": number}, "Add a unit") for number in ("1830", "18.30", "+5")],
        ("reschedule", {"when": "2020-01-01 09:00"}, "more than a day in the past"),
        ("reschedule", {"when": "2090-01-05 18.30"}, "such as 2030-05-17 09:30"),
    ],
)
def test_the_form_explains_a_refusal(admin, action, data, message):
    job_id = unique.using(expires="1h").enqueue(7).id

    assert message in text_of(admin.post(f"{LIST}{job_id}/{action}/", data))
    assert Job.objects.get().history is None


@pytest.mark.parametrize("select_across", ["0", "1"])
def test_a_refused_bulk_action_keeps_the_input_and_the_selection(admin, select_across):
    job = Job(pk=unique.using(run_after="30m", expires="1h").enqueue(7).job_id)

    page = run_action(admin, "reschedule", job, when="2h", select_across=select_across, confirmed="yes")

    assert "Choose an earlier time" in text_of(page)
    inputs = dict(re.findall(r'<input type="\w+" name="(\w+)" value="(\w+)"', page.content.decode()))
    assert (inputs["when"], inputs["select_across"]) == ("2h", select_across)
    assert not run_jobs()

    admin.post(LIST, {**inputs, "when": "0"})

    assert [result.args for result in run_jobs()] == [[7]]


@pytest.fixture
def two_are_due_in_2099():
    step.enqueue("skipped")
    variadic.enqueue("due")
    return job_ids(variadic.using(run_after=datetime(2099, 1, 1, tzinfo=UTC)).enqueue_many([[1], [2]]))


@pytest.mark.parametrize(("flags", "verb"), [([], "were"), (["--dry-run"], "would be")])
def test_the_command_shows_the_time_and_counts_jobs_brought_forward(pgqueue, two_are_due_in_2099, flags, verb):
    assert "New time: 2090-01-05 18:30:00" in pgqueue("reschedule", "--all", "--to", "2090-01-05 18:30", *flags)
    assert pgqueue.errors == f"Warning: 2 jobs scheduled for later {verb} brought forward.\n"

    pgqueue("reschedule", "--all", "--to", "2099-06-01", *flags)
    assert pgqueue.errors == ""


@pytest.mark.django_db(transaction=True)
def test_a_busy_job_is_not_counted_as_brought_forward(pgqueue, two_are_due_in_2099):
    with locked(two_are_due_in_2099[0]):
        result = json.loads(pgqueue("reschedule", "--all", "--to", "0", "--json"))

    assert (result["changed"], result["busy"], result["brought_forward"]) == (2, 1, 1)


def test_the_admin_shows_the_time_and_counts_jobs_brought_forward(admin, two_are_due_in_2099):
    many = run_action(admin, "reschedule", *Job.objects.all(), when="2090-01-05 18:30", confirmed="yes")
    one = admin.post(f"{LIST}{two_are_due_in_2099[0]}/reschedule/", {"when": "2089-01-05 18:30"}, follow=True)

    for response, subject in ((many, "2 jobs scheduled for later were"), (one, "1 job scheduled for later was")):
        *_, (_, time), warning = messages_of(response)
        assert "18:30:00" in time and warning == ("warning", f"{subject} brought forward.")


@pytest.mark.parametrize(("to", "warning"), [("0.000001", "means seconds"), ("2020-01-01", "in the past")])
def test_the_command_only_warns_about_a_time_that_the_form_refuses(pgqueue, to, warning):
    pgqueue("reschedule", variadic.using(run_after="1d").enqueue(1).id, "--to", to)

    assert warning in pgqueue.errors and len(run_jobs()) == 1


@pytest.mark.parametrize("time", ["2090-01-05 18.30", "2090-01-05T18,30+01:00"])
@pytest.mark.parametrize(
    "command",
    [
        "reschedule --all --to=",
        "edit-waiting --all --set=first=",
        "enqueue refund --run-after=",
        "enqueue refund --expires=",
    ],
)
def test_a_time_without_a_colon_is_refused_everywhere(pgqueue, command, time):
    variadic.enqueue(datetime(2099, 1, 1, tzinfo=UTC))
    *words, flag = command.split()

    with pytest.raises(CommandError, match=r"18[.,]30"):
        pgqueue(*words, flag + time)

    assert Job.objects.get().history is None


@pytest.mark.parametrize(
    ("query", "fields"),
    [
        ("", {"argument-order_id": "7", "argument-note": "edited"}),
        ("?raw=1", {"args": '[7, "edited"]', "kwargs": "{}"}),
    ],
)
@pytest.mark.parametrize("is_stale", [False, True])
def test_a_stale_form_does_not_undo_a_newer_call(admin, query, fields, is_stale):
    url = f"{LIST}{latest.enqueue(7, 'old').id}/edit/{query}"
    [version] = re.findall(r'name="version" value="(\w+)"', admin.get(url).content.decode())
    latest.enqueue(7, "newer" if is_stale else "old")

    page = admin.post(url, {**fields, "version": version}, follow=True)

    assert ("nothing was saved" in text_of(page)) == is_stale
    assert [result.args for result in run_jobs()] == [[7, "newer" if is_stale else "edited"]]


@pytest.mark.parametrize("assignment", ["notify=False", "notify=True", "untyped=None", "note=None", "reason:=True"])
def test_a_python_constant_is_not_stored_as_text(pgqueue, assignment):
    with pytest.raises(CommandError, match=r"Write \w+=(true|false|null)"):
        pgqueue("edit-waiting", refund.enqueue().id, "--set", assignment)


@pytest.mark.parametrize(
    ("name", "text"), [("reason", "None"), ("label", "True"), ("note", "False"), ("untyped", "No")]
)
def test_a_parameter_for_text_takes_those_words(pgqueue, name, text):
    pgqueue("edit-waiting", refund.enqueue().id, "--set", f"{name}={text}")

    assert [result.kwargs for result in run_jobs()] == [{name: text}]


def test_a_time_without_a_colon_is_refused_for_an_omitted_argument(pgqueue):
    with pytest.raises(CommandError, match="with a colon"):
        pgqueue("edit-waiting", refund.enqueue().id, "--set", "at=2090-01-05 18.30")
