"""``manage.py pgqueue enqueue``."""

import json
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import pytest
from django.core.management import CommandError

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.action_tasks import unique
from tests.support.app.command_tasks import invoice
from tests.support.app.tasks import add, nothing
from tests.support.helpers import job_ids

pytestmark = pytest.mark.django_db

ADD = add.module_path


def test_enqueue_creates_job(pgqueue):
    printed = pgqueue("enqueue", ADD, "--args", "\ufeff[1]", "--kwargs", '{"b": 2}')

    job = Job.objects.get()
    assert printed == f"Job {job.pk}.\n"
    assert (job.args, job.kwargs) == ([1], {"b": 2})


def test_task_is_found_by_name_and_repeated_arguments_are_combined(pgqueue):
    pgqueue("enqueue", "take_anything", "--args=[1]", "--args=[2]", "--args=", '--kwargs={"a": 1}', '--kwargs={"b": 2}')

    assert list(Job.objects.values_list("args", "kwargs")) == [([1, 2], {"a": 1, "b": 2})]


def test_values_get_the_annotated_types(pgqueue):
    customer = uuid4()
    kwargs = {"at": "2030-01-02T03:04:05Z", "terms": {"net": "P30D"}, "note": "2030-01-02"}
    args = [str(customer), 19.99, ["2030-01-02"]]

    pgqueue("enqueue", invoice.module_path, "--args", json.dumps(args), "--kwargs", json.dumps(kwargs))

    [result] = run_jobs()
    at = datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)
    expected = (customer, Decimal("19.99"), [date(2030, 1, 2)], at, {"net": timedelta(days=30)}, "2030-01-02")
    assert result.return_value == repr(expected)


def test_options_of_the_call(pgqueue, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    flags = ["--queue=email", "--priority=-5", "--timeout=1m30s", "--max-attempts=2", '--metadata={"tenant": "a"}']

    pgqueue("enqueue", "nothing", *flags, "--run-after=1h30m", "--expires=2100-01-01 12:00")

    job = Job.objects.get()
    assert (job.queue_name, job.priority, job.timeout, job.max_attempts) == ("email", -5, 90, 2)
    assert job.metadata == {"tenant": "a"}
    assert round((job.available_at - job.created_at) / timedelta(minutes=10)) == 9
    assert job.expires_at == datetime(2100, 1, 1, 11, tzinfo=UTC)


def test_a_call_whose_key_is_taken_reports_the_existing_job(pgqueue):
    first, second = (json.loads(pgqueue("enqueue", unique.module_path, "--args=[1]", "--json"))[0] for _ in range(2))

    expected = {"id": first["id"], "result_id": first["result_id"], "task": unique.module_path, "text": ""}
    assert first | {"text": ""} == second | {"text": ""} == expected
    assert "No new job was enqueued" in second["text"] and pgqueue.errors == ""


@pytest.mark.parametrize("policy", ["wait", "cancel", "run"])
def test_dependencies(pgqueue, policy):
    first, second, third = nothing.enqueue_many([[]] * 3)

    flags = ["--depends-on", f"{first},{second}", "--depends-on", third, "--on-dependency-failure", policy.upper()]
    [row] = json.loads(pgqueue("enqueue", "nothing", *flags, "--json"))

    shown = json.loads(pgqueue("show", row["id"], "--json"))
    assert (shown["status"], shown["on_dependency_failure"]) == ("blocked", policy)
    assert shown["dependencies"]["ids"] == job_ids([first, second, third])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["os.system"], "not in a module of an installed app"),
        (["shop.tasks.confirm_ordr"], "Did you mean 'tests.support.app.tasks.confirm_order'"),
        ([ADD], "cannot be called with these arguments"),
        ([ADD, "--args", "{}"], "must be a JSON array"),
        *(([ADD, flag, "[]"], "must be a JSON object") for flag in ("--kwargs", "--metadata")),
        ([ADD, "--args", "one"], "not valid JSON: Expecting value: line 1 column 1"),
        ([ADD, "--kwargs", "{\u201ca\u201d: 1}"], "double quotes: line 1 column 2"),
        ([ADD, "--kwargs", '{"a":' * 1_000_000], "nested too deeply"),
        *(([ADD, "--args", f"[1, {'[' * depth}{']' * depth}]"], "nested") for depth in (200, 900, 5_000)),
        ([invoice.module_path, "--args", '["7", 1]'], "Argument 'customer'"),
        (["nothing", "--queue", "emial"], "'emial' is not in"),
        (["nothing", "--run-after", "tomorrow"], "such as '90s'"),
        (["nothing", "--depends-on", "987654321"], "987654321"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_enqueue_rejects_invalid_call(pgqueue, arguments, message):
    with pytest.raises(CommandError, match=message):
        pgqueue("enqueue", *arguments)

    assert not Job.objects.exists()


@pytest.mark.parametrize("flag", ["--run-after", "--expires"])
def test_a_two_digit_year_is_refused(pgqueue, flag):
    with pytest.raises(CommandError, match="four digits"):
        pgqueue("enqueue", "nothing", flag, "0026-01-01")
