"""In every kind of edit, a changed argument gets its annotated type, and the others stay as they are."""

import json
from datetime import date, datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.core.management import CommandError
from django.http import QueryDict

from django_pgqueue.core.serialization import restore_call
from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST
from tests.support.app.annotated_tasks import decorated, invoice, plain

pytestmark = pytest.mark.django_db

TEXT, DAY = "2030-05-17", date(2030, 5, 17)
IN_BERLIN = datetime(2030, 5, 17, 9, tzinfo=ZoneInfo("Europe/Berlin"))
REFUSED = sentinel("REFUSED")


@pytest.fixture
def edit_schedule(admin):
    """Submit the form of a schedule with this call. Return its new call, or REFUSED."""

    def edit_schedule(task, old_args, old_kwargs, **fields):
        schedule = Schedule.for_task(task, "nightly", "30 2 * * *", args=old_args, kwargs=old_kwargs)
        schedule.save()
        page = submit_form(admin.get(f"/admin/django_pgqueue/schedule/{schedule.pk}/change/"), **fields)
        schedule.refresh_from_db()
        call = restore_call(schedule.args, schedule.kwargs, schedule.job_options.get("arg_types"))
        return call if page.redirect_chain else REFUSED

    return edit_schedule


@pytest.fixture(params=["form", "command", "schedule"])
def edit(request, admin, pgqueue, edit_schedule):
    """Type a value for one argument of `invoice`. Return the keyword arguments that the task gets, or REFUSED."""

    def in_form(old, name, typed):
        page = submit_form(admin.get(f"{LIST}{invoice.enqueue(**old).job_id}/edit/"), **{f"argument-{name}": typed})
        return run_jobs()[0].kwargs if page.redirect_chain else REFUSED

    def by_command(old, name, typed):
        try:
            pgqueue("edit-waiting", invoice.enqueue(**old).id, "--set", f"{name}={typed}")
        except CommandError:
            return REFUSED
        return run_jobs()[0].kwargs

    def in_schedule(old, name, typed):
        members = {key: json.dumps(value, default=lambda each: each.isoformat()) for key, value in old.items()}
        members[name] = typed if is_json(typed) else json.dumps(typed)
        text = ", ".join(f'"{key}": {value}' for key, value in members.items())
        call = edit_schedule(invoice, [], old, kwargs=f"{{{text}}}")
        return call if call is REFUSED else call[1]

    return {"form": in_form, "command": by_command, "schedule": in_schedule}[request.param]


def is_json(text):
    try:
        json.loads(text)
    except ValueError:
        return False
    return True


def exactly(kwargs):
    """Unlike ``==``, this distinguishes time zones, and a decimal's digits."""
    return {name: repr(value) for name, value in kwargs.items()}


@pytest.mark.parametrize(
    ("old", "name", "typed", "value"),
    [
        ({}, "amount", "19.90", Decimal("19.90")),
        ({"amount": 5}, "amount", "19.90", Decimal("19.90")),
        ({"order": "unknown"}, "order", str(UUID(int=7)), UUID(int=7)),
        ({"days": []}, "days", f'["{TEXT}"]', [DAY]),
        ({"prices": "none"}, "prices", '{"tea": 2.50}', {"tea": Decimal("2.50")}),
        ({"every": None}, "every", "30m", timedelta(minutes=30)),
        ({"number": "seven"}, "number", "8", 8),
        ({"postcode": "10115"}, "postcode", "null", None),
    ],
    ids=str,
)
def test_a_changed_argument_gets_its_annotated_type_and_the_others_stay(edit, old, name, typed, value):
    others = {"at": IN_BERLIN, "amount": 0.5, "order": "soon"}
    others.pop(name, None)

    assert exactly(edit(others | old, name, typed)) == exactly(others | old | {name: value})


@pytest.mark.parametrize(("name", "typed"), [("amount", '"19,90"'), ("amount", "true"), ("order", "7")])
def test_a_value_that_is_invalid_for_the_type_is_refused(edit, name, typed):
    assert edit({}, name, typed) is REFUSED


@pytest.mark.parametrize("typed", ["30m", "00:30:00", "PT30M"])
def test_a_duration_is_replaced_in_any_notation(typed):
    job = Job.objects.get(pk=invoice.enqueue(every=timedelta(hours=1)).job_id)

    job.edit({"every": typed})

    assert run_jobs()[0].kwargs == {"every": timedelta(minutes=30)}


def test_positional_arguments_are_converted_only_if_they_change():
    job = Job.objects.get(pk=invoice.enqueue(1, 19.9, None).job_id)

    job.edit(args=[1, 19.9, str(UUID(int=7))])

    assert repr(run_jobs()[0].args) == repr([1, 19.9, UUID(int=7)])


def test_an_argument_that_the_edit_names_is_converted_although_its_value_is_the_same():
    job = Job.objects.get(pk=invoice.enqueue(1, "19.90").job_id)

    job.edit({"amount": "19.90"})

    assert repr(run_jobs()[0].args) == repr([1, Decimal("19.90")])


def test_a_frozendict_and_a_tuple_are_converted_like_a_dictionary_and_a_list():
    job = Job.objects.get(pk=invoice.enqueue(request={"day": DAY}).job_id)

    job.edit({"prices": frozendict(tea="2.50"), "days": (TEXT,), "request": frozendict(day="2031-01-01")})

    expected = {"prices": {"tea": Decimal("2.50")}, "days": [DAY], "request": {"day": date(2031, 1, 1)}}
    assert run_jobs()[0].kwargs == expected


def test_the_conversion_loses_no_value_of_a_query_dict():
    job = Job.objects.get(pk=invoice.enqueue().job_id)

    with pytest.raises(ValueError, match="several values"):
        job.edit({"prices": QueryDict("tea=1&tea=2")})


@pytest.mark.parametrize(("task", "name"), [(decorated, "last"), (plain, "day")], ids=["decorator", "Django's task"])
def test_a_job_keeps_text_if_the_task_may_not_receive_the_annotated_type(task, name):
    job = Job.objects.get(pk=task.enqueue().job_id)

    job.edit({name: TEXT})

    assert run_jobs()[0].kwargs == {name: TEXT}


def test_an_edited_schedule_is_converted_below_a_decorator_like_a_new_one(edit_schedule):
    assert edit_schedule(decorated, ["soon"], {}, args=f'["soon", "{TEXT}"]') == (["soon", DAY], {})
