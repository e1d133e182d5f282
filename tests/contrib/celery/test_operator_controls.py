"""Pausing, editing and rescheduling apply to Celery tasks too."""

import pytest
from django.core.management import call_command

from django_pgqueue.models import Job, TaskPause, querysets
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.app.tasks import add
from tests.support.helpers import claim_one
from tests.support.jobs import enqueue

from .project import tasks


@pytest.mark.django_db(transaction=True)
def test_a_task_is_paused_by_its_celery_name(start_celery_worker):
    result = tasks.add.delay(1, 2)

    call_command("pgqueue", "pause-task", tasks.add.name)
    assert start_celery_worker("--burst").wait() == 0
    assert (result.state, Job.objects.get().attempts) == ("PENDING", 0)

    call_command("pgqueue", "resume-task", tasks.add.name)
    assert start_celery_worker("--burst").wait() == 0
    assert result.result == 3


@pytest.mark.django_db
def test_a_waiting_call_is_corrected_within_its_expiry():
    tasks.add.apply_async([1, 2], countdown=600, expires=3_600)

    with pytest.raises(ValueError, match="expires at"):
        Job.objects.reschedule("2h")
    Job.objects.edit(args=[40, 2])
    Job.objects.reschedule(0)

    assert [result.return_value for result in run_jobs()] == [42]


@pytest.mark.django_db
def test_a_call_without_an_expiry_can_be_rescheduled():
    tasks.add.delay(1, 2)

    Job.objects.reschedule("2h")

    assert list(run_jobs()) == []
    assert [result.return_value for result in advance_time("2h")] == [3]


@pytest.mark.django_db
def test_a_requeued_call_can_be_rescheduled_past_its_former_expiry():
    tasks.add.apply_async([1, "2"], expires=3_600)
    run_jobs()
    Job.objects.edit_and_requeue({"y": 2})

    Job.objects.reschedule("2h")

    assert list(run_jobs()) == []
    assert [result.return_value for result in advance_time("2h")] == [3]


@pytest.mark.django_db
def test_purge_spares_a_task_that_has_just_started(app, monkeypatch):
    tasks.add.delay(1, 2)
    monkeypatch.setattr(querysets, "_may_write", lambda using: bool(claim_one()))

    assert app.control.purge() == 0
    assert Job.objects.get().status == "running"


@pytest.mark.django_db
def test_a_native_and_a_celery_task_of_one_name_are_paused_and_resumed_separately(capsys):
    paths = [add.module_path, f"celery:{add.module_path}"]
    enqueue(task_path=paths[1])

    for path in paths:
        call_command("pgqueue", "pause-task", path)
    call_command("pgqueue", "resume-task", paths[0])

    assert capsys.readouterr().err == f"Warning: {paths[1]} has the same name, and needs a pause of its own.\n"
    assert TaskPause.objects.get().task_path == paths[1]
