"""*Edit* is offered only for a job that has arguments, or whose task takes some."""

import pytest

from django_pgqueue.models import Job
from tests.support.admin.pages import page_actions
from tests.support.app import mail_tasks

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("task", "stored", "is_offered"),
    [
        (mail_tasks.send_nothing, {}, False),
        (mail_tasks.send_nothing, {"args": [1]}, True),
        (mail_tasks.send_nothing, {"kwargs": {"removed": 1}}, True),
        (mail_tasks.send_each, {}, True),
    ],
    ids=["no parameters", "a leftover argument", "a leftover keyword", "only optional parameters"],
)
def test_the_buttons_of_a_waiting_and_a_finished_job(admin, task, stored, is_offered):
    job = Job.objects.get(pk=task.enqueue().job_id)
    Job.objects.update(args=stored.get("args", []), kwargs=stored.get("kwargs", {}))
    assert ("edit" in page_actions(admin, job)) is is_offered

    job.cancel()

    assert ("edit_and_requeue" in page_actions(admin, job)) is is_offered
