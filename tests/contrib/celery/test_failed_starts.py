"""What happens to a job whose Celery task can't start."""

from unittest.mock import patch

import pytest
from celery import signals
from django.core.exceptions import SynchronousOnlyOperation
from django.db import InterfaceError, OperationalError

from django_pgqueue import sources
from django_pgqueue.execution import attempt
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.helpers import claim_one, receiving

from .helpers import TASKS, job_of, marks, run_all
from .project import tasks

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize("error", [OperationalError, InterfaceError, SynchronousOnlyOperation])
def test_a_database_failure_before_the_start_does_not_cost_the_task_its_run(error):
    result = tasks.note.delay("once")

    with patch.object(sources, "mark_started", side_effect=error):
        Job.objects.settle([attempt.run(claim_one(), 0).outcome])
    assert (marks(), job_of(result).status) == ([], "pending")

    run_all()
    assert marks() == ["once"]


def test_a_task_whose_claim_is_lost_before_the_start_is_left_to_the_next_worker():
    tasks.note.delay("once")
    job = claim_one()

    with receiving(signals.task_received, lambda **kwargs: Job.objects.release([job.claim])):
        attempt.run(job, 0)
    assert marks() == []

    run_jobs()
    assert marks() == ["once"]


def test_a_message_for_another_task_is_not_run():
    result = tasks.total.delay([1])
    Job.objects.update(task_path=f"celery:{TASKS}.note")

    run_all()

    assert (marks(), job_of(result).status) == ([], "failed")
    assert "is for another task" in job_of(result).last_error
