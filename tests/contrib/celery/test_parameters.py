"""The queue sees a Celery task's parameters, but refuses a call only where Celery's own check would."""

import inspect
from functools import partial, wraps

import celery
import pytest
from celery.signals import task_prerun
from django.db import transaction
from django.views.decorators.debug import sensitive_variables

from django_pgqueue import registry
from django_pgqueue.contrib.celery.parameters import copy_parameters
from django_pgqueue.core.scheduled_calls import scheduled_call
from django_pgqueue.models import Job
from django_pgqueue.monitoring.doctor import examine_tasks
from tests.support.app.decorated_tasks import logged

from .helpers import run_all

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
        (transaction.atomic(charge), {}),
        (transaction.atomic(bound_charge), {"bind": True, "autoretry_for": [OSError]}),
    ],
    ids=["plain", "autoretry", "bound", "sensitive", "atomic", "bound and atomic"],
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


def ship(order_id):
    return order_id


def bound_ship(self, order_id):
    return order_id


class Traced(celery.Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


@pytest.fixture
def define(app, db):
    yield partial(app.task, name="decorated", shared=False, lazy=False)
    app.tasks.pop("decorated")


def returned():
    run_all()
    return Job.objects.get(status="done").return_value


@pytest.mark.parametrize("function", [ship, bound_ship])
def test_an_argument_of_an_atomic_task_is_edited_by_name(define, function):
    define(transaction.atomic(function), bind=function is bound_ship).delay(123)

    Job.objects.get().edit({"order_id": 124})

    assert returned() == 124


@pytest.mark.parametrize(
    ("function", "options"),
    [(logged(ship), {}), (logged(bound_ship), {"bind": True}), (ship, {"base": Traced}), (ship, {"typing": False})],
    ids=["decorator", "bound", "base class", "no typing"],
)
def test_an_unchecked_call_is_edited_by_position(define, caplog, function, options):
    define(function, **options).delay(123)

    for name in ("order_id", "misspelled"):
        Job.objects.get().edit(kwargs={name: 124})
    Job.objects.get().edit(args=[125], kwargs={})

    assert returned() == 125
    assert caplog.text.count("may not fit its function") == 2


@pytest.fixture(params=["task_prerun", "before_start"])
def hook(request):
    """Return the options of a task whose calls lose the keyword "tenant"."""

    def remove(kwargs, **others):
        kwargs.pop("tenant", None)

    if request.param == "before_start":
        yield {"before_start": lambda self, task_id, args, kwargs: remove(kwargs)}
    else:
        task_prerun.connect(remove)
        yield {}
        task_prerun.disconnect(remove)


@pytest.mark.parametrize("function", [ship, transaction.atomic(ship)], ids=["plain", "atomic"])
def test_no_call_that_a_hook_may_change_is_rejected(define, hook, function):
    shipping = define(function, **hook)
    shipping.delay(order_id=123)

    assert Job.objects.get().edit({"tenant": "acme"})
    assert {problem.severity for problem in examine_tasks("default")} <= {"info"}
    assert scheduled_call(registry.find("celery:decorated"), [1], {"tenant": "acme"}, None)
    assert returned() == 123


def test_doctor_mentions_a_call_that_only_a_hook_can_save(define, hook):
    define(ship, **hook).delay(123)
    Job.objects.update(args=[1, 2])

    [problem] = examine_tasks("default")

    assert (problem.kind, problem.severity) == ("doubtful_call", "info")
    assert "fails unless a hook of celery:decorated changes its arguments" in problem.text


@pytest.mark.parametrize("function", [ship, transaction.atomic(ship)], ids=["plain", "atomic"])
def test_without_a_hook_a_wrong_call_is_rejected(define, monkeypatch, function):
    monkeypatch.setattr(task_prerun, "receivers", [])  # The test project has one.
    define(function).delay(123)

    with pytest.raises(ValueError, match="unexpected keyword argument"):
        Job.objects.get().edit({"tenant": "acme"})
    Job.objects.update(args=[1, 2])

    assert [(each.kind, each.severity) for each in examine_tasks("default")] == [("unfit_job", "error")]


def test_before_start_may_remove_an_argument_of_an_atomic_task(define):
    shipping = define(transaction.atomic(ship), before_start=lambda self, task_id, args, kwargs: kwargs.pop("tenant"))
    shipping.delay(order_id=123, tenant="acme")

    assert examine_tasks("default") == []
    assert Job.objects.get().edit({"order_id": 124})
    assert returned() == 124


def test_an_atomic_task_whose_arguments_are_completed_later_can_retry(define, request):
    @task_prerun.connect
    def complete(kwargs, **others):
        kwargs.update(card="stored")

    request.addfinalizer(lambda: task_prerun.disconnect(complete))

    @define(bind=True)
    @transaction.atomic
    def pay(self, order_id, card):
        if not self.request.retries:
            raise self.retry(args=[order_id + 1], kwargs={})
        return [order_id, card]

    pay.delay(123)

    assert returned() == [124, "stored"]
