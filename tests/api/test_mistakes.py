"""What callers could easily get wrong is refused clearly, or can be told apart."""

import inspect
import pickle
import re

import pytest
from django.db import transaction

from django_pgqueue import Context, exceptions, task
from django_pgqueue.core.errors import get_class_path
from django_pgqueue.models import Job, JobQuerySet, Status, Worker
from tests.support.app import tasks
from tests.support.jobs import make_job
from tests.support.repository.documents import ROOT

BULK_ACTIONS = [
    pytest.param(model, name, id=f"{model.__name__}.{name}")
    for model, queryset in [(Job, JobQuerySet), (Worker, type(Worker.objects.all()))]
    for name, method in vars(queryset).items()
    if inspect.isfunction(method) and not name.startswith("_") and "each_batch" in inspect.signature(method).parameters
]


@pytest.mark.django_db
@pytest.mark.parametrize(("model", "name"), BULK_ACTIONS)
def test_an_invalid_each_batch_is_refused_before_any_statement(django_assert_num_queries, model, name):
    arguments = ["1h"] if name == "reschedule" else []

    with django_assert_num_queries(0), pytest.raises(ValueError, match=rf"each_batch of {name}\(\) .* not 100"):
        getattr(model.objects.all(), name)(*arguments, each_batch=100)


@pytest.mark.django_db
def test_a_reason_given_to_cancel_leaves_the_transaction_usable_and_a_function_is_still_called():
    job, batches = make_job("pending"), []

    with transaction.atomic():
        with pytest.raises(ValueError, match="must be a function, not 'customer left'"):
            Job.objects.cancel("customer left")
        with pytest.raises(TypeError, match=r"cancel\(\) got an unexpected keyword argument 'reason'"):
            Job.objects.cancel(reason="customer left")
        Job.objects.cancel(batches.append)

    assert batches == [{job.pk}]


@pytest.mark.django_db
@pytest.mark.parametrize("status", Status.values)
def test_a_result_tells_a_cancelled_job_from_all_others(status):
    result = tasks.add.get_backend().get_result(make_job(status).result_id)

    assert result.is_cancelled == (status == "cancelled")


@pytest.mark.django_db
def test_is_cancelled_follows_a_cancellation_and_a_requeue():
    result = tasks.add.enqueue(1, 2)
    seen = [result.is_cancelled]

    result.cancel()
    seen.append(result.is_cancelled)
    Job.objects.get().requeue()
    result.refresh()

    assert [*seen, result.is_cancelled] == [False, True, False]


def test_a_context_has_no_function_that_would_be_true_as_a_condition():
    assert not hasattr(Context, "is_cancelled")


@pytest.mark.parametrize(("given", "has_hint"), [(print, True), (tasks.add, True), ("stop", False)])
def test_a_callback_as_on_failure_is_directed_to_on_dead_letter(given, has_hint):
    with pytest.raises(exceptions.InvalidTaskOption, match="on_failure must be 'continue' or 'wait'") as raised:
        task(on_failure=given)(tasks.add.func)

    assert ("pass a task as on_dead_letter" in str(raised.value)) == has_hint


def test_every_documented_exception_is_in_the_module_exceptions():
    names = re.findall(r"(?m)^\| `([\w.]+)", (ROOT / "docs/reference/exceptions.md").read_text())

    assert len(names) > 30
    assert [name for name in names if not hasattr(exceptions, name.rpartition(".")[2])] == []


@pytest.mark.parametrize("path", ["django_pgqueue.registry.UnknownTask", "django_pgqueue.tasks.InvalidTaskOption"])
def test_an_exception_keeps_the_path_that_attempts_have_stored(path):
    error_class = getattr(exceptions, path.rpartition(".")[2])

    assert get_class_path(error_class) == path
    assert type(pickle.loads(pickle.dumps(error_class()))) is error_class
