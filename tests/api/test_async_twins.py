"""Each async function of the API passes on every argument as its synchronous twin does. A new one joins by itself."""

import ast
import inspect
from importlib import import_module
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.tasks.base import Task as DjangoTask

from django_pgqueue import Quota, aonce, once
from tests.support.app.tasks import add
from tests.support.repository.documents import ROOT

pytestmark = pytest.mark.django_db

SYNC_NAMES = {"await_finished": "wait"}
# These do more than call their twin. Both twins must pass the same arguments to this function.
SHARED_STEPS = {
    "aacquire": "django_pgqueue.quotas._Acquisition",
    "aenqueue": "django_pgqueue.backend.PgQueueBackend.enqueue",
    "await_finished": "django_pgqueue.core.job_result.JobResult._pauses",
    "aonce": "django_pgqueue.effects._Effect",
}
INSTANCES = {"Quota": lambda: Quota("api", "1/s"), "Task": lambda: add, "JobResult": lambda: add.enqueue(1, 2)}


def public_async_functions():
    for path in sorted((ROOT / "django_pgqueue").rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        if parts[1] in ("execution", "worker") or "async def" not in path.read_text():  # Those have no API.
            continue
        tree, module = ast.parse(path.read_text()), import_module(".".join(parts))
        for scope in (tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))):
            for name in sorted({node.name for node in scope.body if isinstance(node, ast.AsyncFunctionDef)}):
                if not name.startswith("_"):
                    yield pytest.param(module if scope is tree else getattr(module, scope.name), name, id=name)


def shape_of(function):
    return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]


def distinct_arguments(function):
    """Return a call with another value for each parameter."""
    signature = inspect.signature(function)
    special = {inspect.Parameter.VAR_POSITIONAL: ("extra",), inspect.Parameter.VAR_KEYWORD: {"more": "keyword"}}
    values = {name: special.get(each.kind, f"<{name}>") for name, each in signature.parameters.items()}
    return inspect.BoundArguments(signature, values)


@pytest.mark.parametrize(("owner", "name"), list(public_async_functions()))
def test_every_argument_is_passed_on(owner, name):
    sync_name = SYNC_NAMES.get(name, name[1:])
    instance = INSTANCES.get(owner.__name__, lambda: object.__new__(owner))() if inspect.isclass(owner) else owner
    twin, wrapper = getattr(instance, sync_name), getattr(instance, name)
    assert shape_of(wrapper) == shape_of(twin)
    call = distinct_arguments(twin)

    if name in SHARED_STEPS:
        assert passed_to(SHARED_STEPS[name], wrapper, call) == passed_to(SHARED_STEPS[name], twin, call)
    else:
        target = (DjangoTask, name) if name == "acall" else (owner, sync_name)
        with mock.patch.object(*target) as called:
            result = async_to_sync(wrapper)(*call.args, **call.kwargs)
        assert call.signature.bind(*called.call_args.args, **called.call_args.kwargs) == call
        assert result is called.return_value or call.signature.return_annotation is None


def passed_to(step, function, call):
    is_async = inspect.iscoroutinefunction(function)
    with (
        mock.patch(step, side_effect=LookupError) as called,
        mock.patch("django_pgqueue.effects.iscoroutinefunction", return_value=is_async),
        pytest.raises(LookupError),
    ):
        (async_to_sync(function) if is_async else function)(*call.args, **call.kwargs)
    called.call_args.kwargs.pop("is_async", None)
    return [*called.call_args.args, *called.call_args.kwargs.values()]


@pytest.mark.django_db(transaction=True)
def test_an_effects_function_gets_the_remaining_arguments():
    def echo(*args, **kwargs):
        return [*args, kwargs]

    async def aecho(*args, **kwargs):
        return echo(*args, **kwargs)

    assert once("a", echo, 1, b=2) == async_to_sync(aonce)("b", aecho, 1, b=2) == [1, {"b": 2}]
