"""A task gets the results of its dependencies in the order of ``depends_on``."""

from random import Random

import pytest

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.option_tasks import acollect, collect
from tests.support.app.tasks import add

pytestmark = pytest.mark.django_db


@pytest.fixture
def parts():
    """Return the results of jobs that return their index."""
    return [add.enqueue(index, 0) for index in range(3)]


def collected():
    return [result.return_value for result in run_jobs() if isinstance(result.return_value, list)]


@pytest.mark.parametrize("task", [collect, acollect])
def test_the_order_is_that_of_the_list_and_each_job_comes_once(parts, task):
    task.using(depends_on=[parts[2], parts[0].id, Job.objects.get(pk=parts[1].id), parts[2].job_id]).enqueue()

    assert collected() == [[2, 0, 1]]


def test_each_job_of_a_bulk_enqueue_has_the_order(parts):
    collect.using(depends_on=parts[::-1]).enqueue_many([[]] * 4)

    assert collected() == [[2, 1, 0]] * 4


def test_a_copy_has_the_order_of_its_original(parts):
    original = collect.using(depends_on=[parts[1], parts[2], parts[0]]).enqueue()
    run_jobs()

    Job.objects.get(pk=original.id).run_again()

    assert collected() == [[1, 2, 0]]


def test_the_command_keeps_the_order(pgqueue, parts):
    pgqueue("enqueue", collect.module_path, "--depends-on", f"{parts[2].id},{parts[0].id}", "--depends-on", parts[1].id)

    assert collected() == [[2, 0, 1]]


@pytest.mark.parametrize(
    ("select", "expected"),
    [
        (lambda parts: Job.objects.order_by("-pk"), [2, 1, 0]),
        (lambda parts: Job.objects.all(), [0, 1, 2]),
        (lambda parts: {part.id for part in parts}, [0, 1, 2]),
    ],
)
def test_jobs_without_an_order_are_sorted_by_id(parts, select, expected):
    Job.objects.filter(pk=parts[0].id).move(priority=1)  # The table then has this row last.

    collect.using(depends_on=select(parts)).enqueue()

    assert collected() == [expected]


def test_the_order_holds_across_the_batches_in_which_results_are_read(monkeypatch):
    monkeypatch.setattr("django_pgqueue.execution.results.BATCH_ROWS", 4)
    numbers = Random(1).sample(range(11), 11)
    ids = add.enqueue_many([[number, 0] for number in range(11)])

    collect.using(depends_on=[ids[number] for number in numbers]).enqueue()

    assert collected() == [numbers]
