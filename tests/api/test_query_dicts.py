"""A QueryDict is refused wherever storing it would lose all but one value of a name."""

from uuid import uuid4

import pytest
from django.http import QueryDict

from django_pgqueue import once, publish
from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks
from tests.support.app.action_tasks import variadic
from tests.support.helpers import backend

pytestmark = pytest.mark.django_db


def in_a_task(action):
    tasks.ACTS["form"] = action
    tasks.act_with_context.enqueue("form")
    *_, result = run_jobs()
    if result.errors:
        raise ValueError(result.errors[0].traceback)


def job_with(first):
    return Job.objects.get(pk=variadic.enqueue(first).job_id)


def set_up_schedule(**call):
    Schedule.for_task(variadic, uuid4().hex, every="1h", **call).save()


PATHS = {
    "argument": variadic.enqueue,
    "keyword argument": lambda form: variadic.enqueue(1, form=form),
    "nested": lambda form: variadic.enqueue(1, nested=[form]),
    "call of many": lambda form: variadic.enqueue_many([form]),
    "argument of many": lambda form: variadic.enqueue_many([[form]]),
    "Django's decorator": lambda form: tasks.plain_add.enqueue(form, 1),
    "immediate backend": lambda form: variadic.using(backend="immediate").enqueue(form),
    "nested metadata": lambda form: variadic.using(metadata={"form": form}).enqueue(1),
    "saved metadata": lambda form: in_a_task(lambda context: context.update_job(metadata={"form": form})),
    "saved as the metadata": lambda form: in_a_task(lambda context: context.update_job(metadata=form)),
    "new arguments": lambda form: in_a_task(lambda context: context.update_job(args=[form])),
    "return value": lambda form: in_a_task(lambda context: form),
    "effect": lambda form: in_a_task(lambda context: bool(once(uuid4().hex, lambda: form))),
    "new keyword arguments": lambda form: in_a_task(lambda context: context.update_job(kwargs={"name": form})),
    "edited argument": lambda form: job_with(1).edit(args=[form]),
    "edited dictionary": lambda form: job_with({"first": "old"}).edit(args=[form]),
    "changes of an edit": lambda form: job_with(1).edit(form),
    "kwargs of an edit": lambda form: job_with(1).edit(args=[], kwargs=form),
    "argument of a schedule": lambda form: set_up_schedule(args=[form]),
    "kwargs of a schedule": lambda form: set_up_schedule(kwargs=form),
    "message": lambda form: publish("forms", form),
}


@pytest.mark.parametrize("store", PATHS.values(), ids=PATHS)
def test_several_values_are_refused_without_showing_them(settings, store):
    settings.TASKS = {**settings.TASKS, "default": backend("default", "messages", BROKER_URL="memory://")}
    store(QueryDict("first=only"))

    with pytest.raises(ValueError, match=r"QueryDict with several values.*dict\(data.lists\(\)\)") as refused:
        store(QueryDict("first=apple&first=quince"))

    assert "quince" not in str(refused.value)


def test_one_that_is_merged_into_the_metadata_keeps_all_values():
    variadic.using(metadata=QueryDict("first=apple&first=quince")).enqueue(1)

    assert Job.objects.get().metadata == {"first": ["apple", "quince"]}
