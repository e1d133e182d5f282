"""The queue sees a Celery task's parameters, but refuses a call only where Celery's own check would."""

import inspect
from functools import partial, wraps

import celery
import pytest
from django.views.decorators.debug import sensitive_variables

from django_pgqueue.contrib.celery.parameters import copy_parameters

UNCHECKED = "(context, /, *args, **kwargs)"


def charge(order_id, card): ...


def bound_charge(self, order_id, card): ...


def render(context): ...


@wraps(charge)
def with_card(*args, **kwargs):
    return charge(*args, card="stored", **kwargs)


class WithCard(celery.Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, card="stored", **kwargs)


class ClassBased(celery.Task):
    name = "class_based"

    def run(self, order_id, card): ...


class Partial(celery.Task):
    name = "partial"
    run = staticmethod(partial(charge, card="stored"))


class Anonymous(celery.Task):
    name = "anonymous"
    run = staticmethod(lambda order_id: None)


def signatures_of(definition, **options):
    """Return the signature against which calls are checked, and the names that the admin gives their arguments."""

    def run(context, /, *args, **kwargs): ...

    app = celery.Celery(set_as_current=False, fixups=[])
    if inspect.isclass(definition):
        copy_parameters(app.register_task(definition), run)
    else:
        copy_parameters(app.task(definition, shared=False, lazy=False, **options), run)
    return str(inspect.signature(run)), list(inspect.signature(run.__wrapped__).parameters)[1:]


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (charge, {}),
        (charge, {"autoretry_for": [OSError]}),
        (bound_charge, {"bind": True}),
        (sensitive_variables("card")(charge), {}),
    ],
    ids=["plain", "autoretry", "bound", "sensitive"],
)
def test_a_call_is_checked_if_it_reaches_the_function_unchanged(function, options):
    assert signatures_of(function, **options) == ("(context, /, order_id, card)", ["order_id", "card"])


@pytest.mark.parametrize(
    ("definition", "options", "names"),
    [
        (with_card, {}, ["order_id", "card"]),
        (charge, {"base": WithCard}, ["order_id", "card"]),
        (charge, {"typing": False}, ["order_id", "card"]),
        (ClassBased, {}, ["order_id", "card"]),
        (render, {}, ["context"]),
        (Partial, {}, ["args", "kwargs"]),
        (Anonymous, {}, ["args", "kwargs"]),
    ],
    ids=["decorator", "base class", "no typing", "class", "context", "partial", "lambda"],
)
def test_other_calls_are_only_named(definition, options, names):
    assert signatures_of(definition, **options) == (UNCHECKED, names)
