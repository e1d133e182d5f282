"""The errors of a result find nested exception classes, and otherwise behave as Django's do."""

import copy
import dataclasses
import pickle

import pytest
from django.contrib.auth.models import Permission, User
from django.tasks.base import TaskError as DjangoTaskError
from django.tasks.signals import task_finished

from django_pgqueue.execution import results
from django_pgqueue.execution.results import TaskError
from django_pgqueue.testing import run_jobs
from tests.support.app.error_tasks import fail_with_nested_class

NESTED = {"exception_class_path": "django.contrib.auth.models.User.DoesNotExist", "traceback": "Traceback"}


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("case", "error_class"),
    [
        ("missing row", User.DoesNotExist),
        ("missing relation", Permission.content_type.RelatedObjectDoesNotExist),
        ("other", KeyError),
    ],
)
def test_the_class_is_found_in_the_signal_and_in_the_stored_result(case, error_class):
    seen = []

    def receiver(task_result, **kwargs):
        seen.append(task_result.errors[0].exception_class)

    result = fail_with_nested_class.enqueue(case)
    task_finished.connect(receiver)
    try:
        run_jobs()
    finally:
        task_finished.disconnect(receiver)

    result.refresh()
    assert [*seen, result.errors[0].exception_class] == [error_class, error_class]


@pytest.mark.parametrize(
    "path",
    [
        "missing.Error",
        "json.Missing",
        "json.loads.<locals>.Error",
        "json.JSONDecoder.decode",
        "json.loads",
        "Error",
        "",
    ],
)
def test_a_path_without_an_exception_class_raises_as_in_django(path):
    with pytest.raises((ImportError, ValueError)) as expected:
        _ = DjangoTaskError(exception_class_path=path, traceback="").exception_class

    with pytest.raises(expected.type) as raised:
        _ = TaskError(exception_class_path=path, traceback="").exception_class

    assert str(raised.value) == str(expected.value)


def test_an_error_compares_and_prints_as_djangos():
    ours, djangos = TaskError(**NESTED), DjangoTaskError(**NESTED)

    assert ours == djangos and djangos == ours and len({ours, djangos}) == 1
    assert repr(ours) == repr(djangos)
    assert all(ours != DjangoTaskError(**NESTED | {name: "other"}) for name in NESTED)
    assert ours != NESTED


def test_an_error_is_a_dataclass_also_to_orjson():
    """It looks for the fields only in the class's own dictionary."""
    assert list(vars(TaskError)["__dataclass_fields__"]) == list(NESTED)
    assert dataclasses.asdict(TaskError(**NESTED)) == NESTED


def test_copies_find_the_class_too():
    error = TaskError(**NESTED)

    for each in (copy.deepcopy(error), pickle.loads(pickle.dumps(error))):
        assert (each, each.exception_class) == (error, User.DoesNotExist)


def test_a_release_without_the_subclass_can_load_its_pickle(monkeypatch):
    pickled = pickle.dumps(TaskError(**NESTED))
    monkeypatch.setattr(results, "TaskError", DjangoTaskError)

    loaded = pickle.loads(pickled)

    assert type(loaded) is DjangoTaskError and loaded == DjangoTaskError(**NESTED)
