"""Expected failures: ``Cancel``, ``cancel_on`` and ``fail_on``."""

import logging

import pytest
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_finished

from django_pgqueue import Cancel, task
from django_pgqueue.core.outcomes import Cancelled, ErrorRecord, Released, Retried, outcome_for_error
from django_pgqueue.exceptions import Interrupted, TaskTimeout
from django_pgqueue.models import Job
from django_pgqueue.problems import find_problems
from django_pgqueue.testing import run_jobs
from tests.support.app.cancel_tasks import cancels_on_anything, ordered, raises, writes_and_cancels
from tests.support.app.models import Mark

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("name", "status", "last_error"),
    [
        ("cancel", "cancelled", "Cancel: Sold out."),
        ("DoesNotExist", "cancelled", "DoesNotExist: oops"),
        ("KeyError", "cancelled", "KeyError: 'oops'"),  # more specific than LookupError
        ("IndexError", "failed", "IndexError: oops"),
        ("OSError", "pending", "OSError: oops"),
        ("retry", "pending", "Retry: the task asked to be retried"),  # the task's own decision wins
    ],
)
def test_the_exception_selects_the_outcome_and_keeps_its_traceback(name, status, last_error):
    raises.enqueue(name)
    run_jobs()
    job = Job.objects.get()
    assert (job.status, job.last_error, job.attempts) == (status, last_error, 1)
    assert job.cancel_reason == ("task" if status == "cancelled" else None)
    assert "raise ERRORS[name]" in job.failed_attempts.get().traceback


def test_a_cancelled_job_raises_no_alarm_and_can_be_requeued(caplog):
    caplog.set_level(logging.INFO)
    finished = []

    def receiver(**kwargs):
        finished.append(kwargs)

    task_finished.connect(receiver)
    try:
        raises.enqueue("cancel")
        [result] = run_jobs(raise_errors=True)
    finally:
        task_finished.disconnect(receiver)
    assert (result.status, result.cancel_reason, result.errors[0].exception_class) == ("FAILED", "task", Cancel)
    assert {record.levelname for record in caplog.records} == {"INFO"}
    assert "was cancelled by its task: Cancel: Sold out." in caplog.text
    assert not finished  # Django logs an error for each failed result that this signal carries
    assert [problem.kind for problem in find_problems()] == ["no_worker"]
    assert Job.objects.get().requeue()
    assert Job.objects.values_list("status", "cancel_reason").get() == ("pending", None)


def test_an_atomic_task_rolls_back():
    writes_and_cancels.enqueue()
    run_jobs()
    assert (Job.objects.get().status, Mark.objects.count()) == ("cancelled", 0)


def test_the_order_continues_at_once():
    ordered.enqueue_many([[True], [False]])
    run_jobs()
    assert list(Job.objects.order_by("id").values_list("status", flat=True)) == ["cancelled", "done"]


def test_dependents_treat_it_like_any_cancelled_job():
    first = raises.enqueue("cancel")
    for policy in ("wait", "cancel", "run"):
        cancels_on_anything.using(depends_on=first, on_dependency_failure=policy).enqueue()
    run_jobs()
    statuses = list(Job.objects.order_by("id").values_list("status", flat=True))
    assert statuses == ["cancelled", "blocked", "cancelled", "done"]
    assert "failed_dependency" in [problem.kind for problem in find_problems()]


@pytest.mark.parametrize(("interruption", "kind"), [(Interrupted, Released), (TaskTimeout, Retried)])
def test_an_error_that_the_worker_caused_is_not_mapped(interruption, kind):
    cancels_on_anything.enqueue()
    [job] = Job.objects.claim("worker", 1)
    assert type(outcome_for_error(job, OSError(), interruption, 1, list, cancels_on_anything)) is kind


def test_writing_it_again_after_a_lost_commit_changes_nothing():
    raises.enqueue("cancel")
    [job] = Job.objects.claim("worker", 1)
    outcome = Cancelled(job.claim, ErrorRecord.of(Cancel()))
    assert [Job.objects.settle([outcome]).finalized for _ in range(2)] == [[outcome]] * 2
    assert Job.objects.get().failed_attempts.count() == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cancel_on": "KeyError"}, "cancel_on takes subclasses of Exception, not 'KeyError'"),
        ({"fail_on": [KeyError()]}, "fail_on takes subclasses of Exception"),
        ({"fail_on": BaseException}, "fail_on takes subclasses of Exception"),
        ({"cancel_on": [KeyError], "fail_on": KeyError}, "KeyError cannot be in both"),
    ],
)
def test_invalid_classes_are_refused_where_the_task_is_defined(options, message):
    with pytest.raises(InvalidTask, match=message):
        task(**options)(raises.func)
