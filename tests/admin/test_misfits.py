"""A value that a plain annotation excludes is refused, or stored with a warning where it is given as raw JSON."""

import json
import re
from html import unescape
from itertools import chain

import pytest
from django.core.management import CommandError

from django_pgqueue.core.misfits import misfit
from django_pgqueue.models import Job, Schedule
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, messages_of
from tests.support.app.edit_tasks import invoice, pay

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

CALL = {"customer": 7, "amount": "19.90", "paid": True, "ratio": 0.5, "lines": [1], "limit": 3, "dry": True}
EXCLUDED = [
    ("paid", '"false"', "true or false"),
    ("paid", "null", "true or false"),
    ("dry", '"no"', "true or false"),
    ("customer", "12.5", "a whole number"),
    ("customer", '"12"', "a whole number"),
    ("ratio", '"1"', "a number"),
    ("prices", '{"tea": "NaN"}', "a finite number"),
    ("prices", '{"tea": 1, "cake": "-Infinity"}', "a finite number"),
    ("prices", "[]", "a dictionary"),
    ("lines", '[1, "2"]', "a whole number"),
    ("lines", "1", "a list"),
    ("postcodes", "[10115]", "text"),
]
ALLOWED = [
    *[("paid", "false"), ("paid", "0"), ("dry", "null"), ("limit", "null"), ("ratio", "2"), ("lines", "[]")],
    *[("reference", '"abc"'), ("reference", "null"), ("ids", '[1, "a"]')],
]


def edit_in_form(client, name, typed, **call):
    """Return the form's errors as text."""
    page = submit_form(client.get(f"{LIST}{pay.enqueue(**call).job_id}/edit/"), **{f"argument-{name}": typed})
    return "" if page.redirect_chain else " ".join(chain(*page.context["form"].errors.values()))


@pytest.fixture(params=["form", "--set"])
def edit(request, admin, pgqueue):
    """Type a value for one argument of a new job. Return the error, or ""."""

    def by_command(name, typed, **call):
        try:
            pgqueue("edit-waiting", pay.enqueue(**call).job_id, "--set", f"{name}={typed}")
        except CommandError as error:
            return str(error)
        return pgqueue.errors

    return by_command if request.param == "--set" else lambda *args, **call: edit_in_form(admin, *args, **call)


@pytest.fixture(params=["raw form", "schedule", "--set with :=", "--kwargs", "enqueue"])
def store(request, admin, pgqueue):
    """Give one argument as raw JSON. Return the warnings, and the stored value."""

    def store(name, typed):
        model, kwargs = Job, f'{{"{name}": {typed}}}'
        match request.param:
            case "raw form":
                page = submit_form(admin.get(f"{LIST}{pay.enqueue().job_id}/edit/?raw=1"), kwargs=kwargs)
            case "schedule":
                values = {"task_path": pay.module_path, "kwargs": kwargs, "expression": "@daily"}
                model, page = Schedule, submit_form(admin.get(f"{OVERVIEW}schedule/add/"), **values)
            case "enqueue":
                pgqueue("enqueue", pay.module_path, "--kwargs", kwargs)
            case flag:
                words = ["--kwargs", kwargs] if flag == "--kwargs" else ["--set", f"{name}:={typed}"]
                pgqueue("edit-waiting", pay.enqueue().job_id, *words)
        if request.param in ("raw form", "schedule"):
            warnings = " ".join(text for level, text in messages_of(page) if level == "warning")
        else:
            warnings = pgqueue.errors
        return unescape(warnings), model.objects.get().kwargs

    return store


@pytest.mark.parametrize(("name", "typed", "expected"), EXCLUDED)
class TestAnExcludedValue:
    def test_is_refused(self, edit, name, typed, expected):
        assert f"{name!r} is annotated to take {expected}" in edit(name, typed, **CALL)
        assert Job.objects.get().kwargs == CALL

    def test_is_stored_with_a_warning_as_raw_json(self, store, name, typed, expected):
        warnings, kwargs = store(name, typed)

        assert f"{name!r} is annotated to take {expected}" in warnings and name in kwargs


@pytest.mark.parametrize(("name", "typed"), ALLOWED)
class TestAValueThatMayFit:
    def test_is_saved(self, edit, name, typed):
        assert edit(name, typed, **CALL) == ""
        assert Job.objects.get().kwargs == CALL | {name: json.loads(typed)}

    def test_gets_no_warning_as_raw_json(self, store, name, typed):
        assert store(name, typed) == ("", {name: json.loads(typed)})


@pytest.mark.parametrize("typed", ["NaN", "Infinity"])
def test_an_amount_must_be_finite(edit, typed):
    assert "a finite number" in edit("amount", typed, **CALL)


@pytest.mark.parametrize("name", ["amount", "order", "day", "at", "opens", "lasts"])
def test_the_error_for_null_has_an_example_that_is_accepted(edit, name):
    [example] = re.findall(r"such as (.*?)\. To store", edit(name, "null"))

    assert edit(name, example) == ""


@pytest.mark.parametrize(("name", "typed"), [("paid", "False"), ("dry", "False"), ("lines", "[1, False]")])
def test_the_error_for_pythons_spelling_has_that_of_json(edit, name, typed):
    assert re.search(r"Write (\w+=)?false", edit(name, typed, **CALL))


def test_a_stored_value_that_never_fitted_does_not_stop_another_change(edit):
    assert edit("paid", "false", customer="7", passcode="482913") == ""
    assert Job.objects.get().kwargs == {"customer": "7", "passcode": "482913", "paid": False}


def test_a_refusal_does_not_tell_a_right_guess_of_a_masked_value_from_a_wrong_one(admin):
    right, wrong = (edit_in_form(admin, "passcode", guess, passcode="482913") for guess in ('"482913"', '"111111"'))

    assert right == wrong != ""


def test_a_masked_number_in_a_schedule_gets_no_warning(admin):
    schedule = Schedule.for_task(pay, "pay", "@daily", kwargs={"passcode": 482913, "lines": [482913]})
    schedule.save()
    kwargs = '{"passcode": "********", "lines": ["********"], "paid": false}'

    page = submit_form(admin.get(f"{OVERVIEW}schedule/{schedule.pk}/change/"), kwargs=kwargs)

    assert [level for level, _ in messages_of(page)] == ["success"]


@pytest.fixture(params=["form", "--set"])
def retype(request, admin, pgqueue):
    """Replace an argument of a job whose task has few annotations. Return the error, and the stored value."""

    def retype(name, old, typed):
        job_id, error = invoice.enqueue(**{name: old}).job_id, ""
        if request.param == "form":
            page = submit_form(admin.get(f"{LIST}{job_id}/edit/"), **{f"argument-{name}": typed})
            error = "" if page.redirect_chain else " ".join(chain(*page.context["form"].errors.values()))
        else:
            try:
                pgqueue("edit-waiting", job_id, "--set", f"{name}={typed}")
            except CommandError as refusal:
                error = str(refusal)
        return error, Job.objects.get().kwargs[name]

    return retype


@pytest.mark.parametrize(
    ("name", "old", "typed", "subject"),
    [
        ("paid", True, '"false"', "'paid'"),
        ("paid", False, '"no"', "'paid'"),
        ("paid", False, "[false]", "'paid'"),
        ("paid", [True], '[true, "false"]', "An item of 'paid'"),
        ("options", {"lines": [{"paid": True}]}, '{"lines": [{"paid": "false"}]}', "An item of 'options'"),
    ],
)
def test_a_stored_boolean_stays_one_without_an_annotation(retype, name, old, typed, subject):
    error, stored = retype(name, old, typed)

    assert error.startswith(f"{subject} is a boolean, so it takes true or false") and stored == old


@pytest.mark.parametrize(
    ("name", "old", "typed"),
    [
        ("paid", True, "false"),
        ("paid", True, "null"),
        ("paid", 1, '"false"'),
        ("paid", [True, "a"], '["a"]'),
        ("note", True, '"false"'),
        ("labels", {"paid": True}, '{"paid": "false"}'),
        ("options", {"paid": True}, '{"paid": false, "note": "false"}'),
    ],
)
def test_a_stored_boolean_excludes_nothing_else(retype, name, old, typed):
    assert retype(name, old, typed) == ("", json.loads(typed))


@pytest.mark.parametrize("model", [Job, Schedule])
def test_raw_json_replaces_a_boolean_with_a_warning(admin, model):
    if model is Job:
        url = f"{LIST}{invoice.enqueue(True).job_id}/edit/?raw=1"
    else:
        (schedule := Schedule.for_task(invoice, "invoice", "@daily", args=[True])).save()
        url = f"{OVERVIEW}schedule/{schedule.pk}/change/"

    page = submit_form(admin.get(url), args='["false"]')

    [warning] = [unescape(text) for level, text in messages_of(page) if level == "warning"]
    assert "'paid' is a boolean" in warning and model.objects.get().args == ["false"]


def test_the_message_tells_an_item_from_the_whole_argument(in_english):
    def tag(labels: dict[str, str]): ...

    assert misfit(tag, "labels", {"a": 2}).startswith("An item of 'labels' is annotated to take text")
    assert misfit(tag, "labels", 2).startswith("'labels' is annotated to take a dictionary")
