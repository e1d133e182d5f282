"""UUIDs, dates and decimals in arguments and results, and the limit on their size."""

import tracemalloc
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta, timezone
from datetime import time as clock_time
from decimal import Decimal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from django.core.files.base import ContentFile
from django.core.files.uploadedfile import SimpleUploadedFile
from django.tasks.backends.dummy import DummyBackend
from django.tasks.backends.immediate import ImmediateBackend
from hypothesis import given, settings
from hypothesis import strategies as st

from django_pgqueue.core import serialization, typed_values
from django_pgqueue.core.annotations import with_annotated_types
from django_pgqueue.core.parsing import parse_json
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import option_tasks as tasks
from tests.support.helpers import backend, row

pytestmark = pytest.mark.django_db

ID = UUID("12345678-1234-5678-1234-567812345678")
BERLIN = ZoneInfo("Europe/Berlin")
VALUES = [
    ID,
    date(2026, 1, 2),
    datetime(2026, 1, 2, 3, 4, 5, 678901, tzinfo=UTC),
    datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN),
    datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN),
    datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=5, minutes=30))),
    datetime(2026, 1, 2),
    clock_time(1, 2, 3, 4),
    clock_time(9, tzinfo=BERLIN),
    timedelta(days=-3, microseconds=1),
    Decimal("19.90"),
    {"lines": [{"price": Decimal("1E+3"), "n": 1}, {"price": Decimal("0.10"), "n": 2}], "0": [ID, str(ID), None]},
    [[], {}, "2026-01-02", {"uuid": "uuid"}],
]


def test_values_make_the_round_trip_in_arguments_and_results():
    tasks.calls.clear()
    enqueued = tasks.mirror.enqueue(*VALUES, when=VALUES[3])

    [result] = run_jobs()

    assert tasks.calls == [(tuple(VALUES), {"when": VALUES[3]})]
    assert [repr(value) for value in tasks.calls[0][0][:-2]] == [repr(value) for value in VALUES[:-2]]
    assert enqueued.args == result.args == VALUES
    assert result.return_value == [VALUES, {"when": VALUES[3]}]
    assert repr(result.return_value[0][:-2]) == repr(VALUES[:-2])


@pytest.mark.parametrize("task", [tasks.aecho, tasks.atomic_echo], ids=["async", "atomic"])
def test_async_and_atomic_tasks_in_bulk(task):
    task.enqueue_many([[ID], [str(ID)], {"value": [Decimal(1)]}])

    assert [result.return_value for result in run_jobs()] == [ID, str(ID), [Decimal(1)]]


leaves = st.one_of(
    st.none(),
    st.integers(),
    st.text("a0-:"),
    st.uuids(),
    st.dates(),
    st.times(),
    st.timedeltas(),
    st.datetimes(timezones=st.sampled_from([None, UTC, BERLIN])),
    st.decimals(allow_nan=False),
)


@pytest.mark.system
@settings(max_examples=150, derandomize=True, database=None, deadline=None)
@given(st.recursive(leaves, lambda inner: st.lists(inner) | st.dictionaries(st.text("01a"), inner), max_leaves=12))
def test_any_nesting_is_restored(value):
    call = serialization.encode_call(tasks.mirror.func, False, [value], {}, typed=True)

    [restored], _ = serialization.decode_call(*call)

    assert restored == value
    assert serialization.plain(restored) == serialization.plain(value)


def test_arguments_are_plain_json_with_the_types_beside_them():
    typed = tasks.mirror.enqueue(ID, prices=[Decimal("1.50")] * 1_000)
    plain = tasks.mirror.enqueue(str(ID))

    assert Job.objects.filter(args__0=str(ID)).count() == 2
    assert row(typed.job_id, "arg_types") == ({"args": {"0": "uuid"}, "kwargs": {"prices": ["decimal"]}},)
    assert Job.objects.filter(arg_types__isnull=True).get().pk == plain.job_id


@pytest.mark.parametrize(
    "types", [{"args": {"0": "os.system"}}, {"args": {"0": "uuid"}}, {"args": ["date", "date"]}, "uuid", 7, [[[]]]]
)
def test_a_row_with_invalid_types_fails_only_its_job(types):
    Job.objects.filter(pk=tasks.mirror.enqueue("text").job_id).update(arg_types=types)
    tasks.mirror.enqueue(ID)

    bad, good = run_jobs()

    assert (bad.status, good.status) == ("FAILED", "SUCCESSFUL")
    assert "The stored arguments are invalid" in bad.errors[0].traceback


@pytest.mark.parametrize(
    ("name", "text"),
    [
        *((name, text) for name in typed_values._PARSERS for text in ("", "\n", "soon")),
        ("timedelta", "9" * 20),
    ],
)
def test_text_that_is_not_of_its_type_is_refused(name, text):
    with pytest.raises(ValueError, match="is not a valid"):
        typed_values.parse(text, name)


@pytest.mark.parametrize(("name", "text"), [("time", "18.30"), ("datetime:Europe/Berlin", "2030-05-17 18.30")])
def test_a_period_does_not_separate_hours_and_minutes(name, text):
    with pytest.raises(ValueError, match="with a colon"):
        typed_values.parse(text, name)


@pytest.mark.parametrize("zone", ["Mars/Base", "../Berlin", "Europe"])
def test_a_time_zone_that_this_machine_lacks_leaves_the_offset(zone):
    text = "2026-01-02T03:04:05+01:00"

    assert typed_values.parse(text, f"datetime:{zone}").isoformat() == text


def test_a_datetime_without_an_offset_is_in_its_recorded_zone():
    assert typed_values.parse("2026-07-01 09:00", "datetime:Europe/Berlin") == datetime(2026, 7, 1, 7, tzinfo=UTC)


def test_only_typed_values_have_a_recorded_type():
    result = tasks.mirror.enqueue([1, 2], ID, {"a": 1})

    assert row(result.id, "arg_types") == ({"args": {"1": "uuid"}},)


def test_keys_are_computed_from_typed_values():
    first, second, other = tasks.keyed.enqueue(ID), tasks.keyed.enqueue(order_id=ID), tasks.keyed.enqueue(uuid4())

    assert first.id == second.id != other.id
    assert row(first.id, "job_key", "lane") == (f"order:{ID}", f"order:order:{ID.hex}")


def test_a_typed_value_is_a_literal_key():
    result = tasks.step.using(job_key=ID, order_key=Decimal("1.0")).enqueue()

    assert row(result.job_id, "job_key", "lane") == (str(ID), "order:1")
    assert tasks.step.enqueue_many([[]], job_keys=[ID]) == [result.id]


@pytest.mark.parametrize("text", ["sNaN", "1E+9999", "1E-9999"])
def test_an_extreme_decimal_is_a_short_key(text):
    assert row(tasks.step.using(job_key=Decimal(text)).enqueue().job_id, "job_key") == (text,)


def test_a_decimal_typed_as_a_json_number_keeps_its_digits():
    def refund(amounts: list[Decimal], rate): ...

    args, _ = with_annotated_types(refund, False, parse_json("[[12345678901234567.891, 19.90], 0.5]"), {})

    assert repr(args[0]) == "[Decimal('12345678901234567.891'), Decimal('19.90')]"
    assert type(serialization.plain(args[1])) is float


def test_a_replaced_call_gets_the_types_of_the_new_one():
    replacing = tasks.aecho.using(job_key="k", if_exists="replace")
    replacing.enqueue(ID)
    replacing.enqueue(str(ID))

    assert [result.return_value for result in run_jobs()] == [str(ID)]


def test_a_task_of_djangos_decorator_accepts_only_json():
    # This is what Django's decorator builds.
    with pytest.raises(TypeError, match="Only the arguments and results of django_pgqueue's @task"):
        replace(tasks.mirror, keeps_types=False).enqueue(ID)


def test_a_model_instance_is_refused(admin_user):
    with pytest.raises(TypeError, match=r"User, which cannot be stored .* pass its pk"):
        tasks.mirror.enqueue({"user": admin_user})


@pytest.mark.parametrize(
    "file", [SimpleUploadedFile("prices.csv", b"a,b"), ContentFile(b"a,b")], ids=["upload", "content"]
)
def test_a_file_is_refused_with_advice_that_works_in_a_worker(file):
    with pytest.raises(TypeError, match="Save the file in a storage that workers share, and pass its name"):
        tasks.mirror.enqueue({"prices": file})


@pytest.mark.parametrize("backend_class", [ImmediateBackend, DummyBackend])
def test_djangos_test_backends_keep_the_types(settings, backend_class):
    settings.TASKS = {"default": {"BACKEND": f"{backend_class.__module__}.{backend_class.__name__}"}}

    result = tasks.mirror.enqueue(ID, price=[Decimal("1.50")])

    assert (result.task, result.args, result.kwargs) == (tasks.mirror, [ID], {"price": [Decimal("1.50")]})
    if backend_class is ImmediateBackend:
        assert result.return_value == [[ID], {"price": [Decimal("1.50")]}]
    else:
        assert tasks.mirror.get_backend().results == [result]


def shared_list():
    value = [0] * 100
    for _ in range(8):
        value = [value] * 100
    return value


@pytest.mark.system
@pytest.mark.parametrize(
    "value", [[0] * 2_000_000, range(10**10), range(10**30), shared_list()], ids=["list", "range", "huge", "shared"]
)
def test_a_huge_argument_is_refused_before_it_is_copied(value):
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="more than the limit of 1,048,576"):
            tasks.mirror.enqueue(value)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 8_000_000


def test_the_size_limit_is_an_option(settings):
    settings.TASKS = {"default": backend("default", MAX_JSON_BYTES="2M")}
    tasks.aecho.enqueue("x" * 1_500_000)

    with pytest.raises(ValueError, match=r"2,097,152.*MAX_JSON_BYTES"):
        tasks.aecho.enqueue_many([["x" * 2_100_000]])
    assert [len(result.return_value) for result in run_jobs()] == [1_500_000]
