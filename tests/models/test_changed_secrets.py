"""Secrets stay masked after the code or the call that identified them has changed."""

import json
from base64 import b64encode

import pytest

from django_pgqueue.core.history import MAX_HISTORY_ENTRIES, MAX_STORED_ENTRIES
from django_pgqueue.core.masking import MASK
from django_pgqueue.core.secret_copies import MAX_ENCODED_SECRETS
from django_pgqueue.models import Job
from django_pgqueue.models.calls import Call
from tests.support.app import admin_tasks
from tests.support.jobs import NOON, make_job

pytestmark = pytest.mark.django_db

SECRET = "hunter2-" + "first"
GONE = "shop.tasks.gone"
JOBS = "/admin/django_pgqueue/job/"


@pytest.fixture
def shown(admin, pgqueue):
    """Return a function that gives all the text that operators see of a job."""

    def read(job):
        pages = [admin.get(JOBS + page).text for page in ("", f"{job.pk}/change/", "dead-letters/")]
        return "\n".join([*pages, pgqueue("show", str(job.pk)), pgqueue("list")])

    return read


# ---- The code has changed


@pytest.mark.parametrize(
    ("task_path", "args", "kwargs"),
    [
        (GONE, [SECRET], {}),
        (GONE, [], {"pin": SECRET}),
        (GONE, [[{"pin": SECRET}]], {}),
        (admin_tasks.send_receipt.module_path, [7, "x", SECRET], {}),
        (admin_tasks.charge_card.module_path, [7], {"former_name": SECRET}),
    ],
)
def test_an_argument_without_a_parameter_is_neither_shown_nor_confirmed(admin, shown, task_path, args, kwargs):
    job = make_job("failed", task_path=task_path, args=args, kwargs=kwargs, last_error=f"Error: {SECRET} is wrong")

    text = shown(job)

    assert SECRET not in text and f"{MASK} is wrong" in text
    assert not admin.get(JOBS, {"q": SECRET}).context_data["cl"].result_list


def test_an_unexpected_keyword_is_shown_if_the_task_has_no_sensitive_variables():
    assert str(Call(admin_tasks.send_receipt.module_path, [], {"order": 7})) == "send_receipt(order=7)"


def test_unmasked_names_are_shown_unless_sensitive_variables_hides_them(settings):
    backend = settings.TASKS["default"]
    settings.TASKS = {"default": {**backend, "OPTIONS": {"UNMASKED_NAMES": ["shop", "card"]}}}

    assert Call(GONE, [], {"shop": {"name": "a", "token": "b"}}).kwargs == {"shop": {"name": "a", "token": MASK}}
    assert Call(admin_tasks.refund_card.module_path, [], {"card": "a"}).kwargs == {"card": MASK}


def test_many_unknown_values_do_not_displace_a_secret():
    numbers = [f"row {number}" for number in range(MAX_ENCODED_SECRETS + 1)]
    call = Call(GONE, [numbers, "last-value"], {"token": SECRET})

    assert call.scrub(f"{SECRET} last-value row 0") == f"{MASK} {MASK} {MASK}"
    assert MASK in call.scrub(b64encode(SECRET.encode()).decode())
    assert MASK in call.scrub(b64encode(b"last-value").decode())


@pytest.mark.parametrize(
    ("args", "kwargs", "search"), [([], {"customer_id": 4711}, "customer_id=4711"), ([4711], {}, "4711")]
)
def test_the_commands_erase_a_person_whose_task_is_gone(pgqueue, args, kwargs, search):
    for status in ("pending", "failed", "done"):
        make_job(status, task_path=GONE, args=args, kwargs=kwargs)
    other = make_job(task_path=GONE, args=[], kwargs={"customer_id": 42})
    assert len(json.loads(pgqueue("list", "--search", search, "--json"))) == 3

    pgqueue("cancel", "--search", search)
    pgqueue("prune", "--search", search, "--status", "done,failed,cancelled", "--older-than", "0s")

    assert list(Job.objects.filter(status="pending")) == list(Job.objects.all()) == [other]


def test_the_commands_find_a_keyword_with_a_sensitive_name_but_do_not_print_it(pgqueue):
    make_job(task_path=GONE, args=[], kwargs={"token": SECRET})

    assert f"gone(token={MASK})" in pgqueue("list", "--search", SECRET)


# ---- The call has changed


def edited_job():
    job = make_job("failed", task_path=admin_tasks.log_in.module_path, args=["ann", SECRET])
    Job.objects.update(last_error=f"ValueError: {SECRET} is wrong")
    job.edit_and_requeue(args=["ann", "second"])
    return job


def test_a_replaced_secret_stays_masked_after_its_edit_has_left_the_history(shown):
    job = edited_job()

    for _ in range(MAX_HISTORY_ENTRIES):
        job.hold()
        job.unhold()

    text = shown(job)
    assert SECRET not in text and f"{MASK} is wrong" in text
    job.refresh_from_db()
    assert [entry.action for entry in job.history_entries] == ["hold", "unhold"] * (MAX_HISTORY_ENTRIES // 2)
    assert len(job.history) == MAX_HISTORY_ENTRIES + 1


def test_a_secret_stays_masked_after_newer_calls_have_replaced_that_of_a_requeued_job(shown):
    log_in = admin_tasks.log_in.using(job_key="ann", if_exists="replace")
    job = Job.objects.get(pk=log_in.enqueue("ann", SECRET).id)
    Job.objects.update(status="failed", finished_at=NOON, last_error=f"ValueError: {SECRET} is wrong")
    job.requeue()

    for password in ("second", "third"):
        log_in.enqueue("ann", password)

    text = shown(job)
    assert SECRET not in text and f"{MASK} is wrong" in text and "Replaced by a newer call" in text
    job.refresh_from_db()
    assert (job.args, [entry.action for entry in job.history_entries]) == (["ann", "third"], ["requeue", "replace"])


def test_a_replaced_call_that_never_failed_is_not_kept():
    log_in = admin_tasks.log_in.using(job_key="ann", if_exists="replace")
    log_in.enqueue("ann", SECRET)
    Job.objects.hold()

    log_in.enqueue("ann", "second")

    assert [entry.action for entry in Job.objects.get().history_entries] == ["hold"]


def test_a_history_full_of_edits_stops_growing_and_then_hides_all_errors(shown):
    job = edited_job()
    job.refresh_from_db()
    later = {**job.history[0], "details": {"args": ["ann", "second"], "kwargs": {}}}
    Job.objects.update(history=[*job.history, *[later] * (MAX_STORED_ENTRIES - 2)])
    text = shown(job)
    assert SECRET not in text and f"{MASK} is wrong" in text

    for _ in range(2):
        job.hold()
        job.unhold()

    text = shown(job)
    assert "ValueError" in text and "is wrong" not in text
    job.refresh_from_db()
    assert (len(job.history), len(job.history_entries)) == (MAX_STORED_ENTRIES, MAX_HISTORY_ENTRIES)
