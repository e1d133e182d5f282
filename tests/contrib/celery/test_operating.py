"""What operators see of a Celery job, and what their actions do to it."""

import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import pytest
from celery import chord, signals

from django_pgqueue.models import Job
from django_pgqueue.models.calls import call_of
from django_pgqueue.models.search import Search
from django_pgqueue.testing import run_jobs
from tests.support.helpers import backend

from .helpers import TASKS, job_of, marks, run_all
from .project import tasks

pytestmark = pytest.mark.django_db

ORDER = UUID("0a1b2c3d-0000-4000-8000-123456789abc")


def run_again(job):
    copy = job.run_again()
    run_jobs()
    return Job.objects.get(pk=copy.pk)


def expire_message(job):
    envelope = json.loads(job.metadata["_celery"])
    envelope["headers"]["expires"] = "2000-01-01T00:00:00+00:00"
    Job.objects.filter(pk=job.pk).update(metadata=job.metadata | {"_celery": json.dumps(envelope)})


def save_metadata(context, run):
    context.save_metadata()
    return run()


@pytest.mark.system
@pytest.mark.parametrize("middleware", [[], [f"{__name__}.save_metadata"]], ids=["plain", "middleware"])
def test_a_copy_of_a_member_is_not_counted_by_its_chord(settings, middleware):
    settings.TASKS = {"default": backend("default", MIDDLEWARE=middleware)}
    result = chord([tasks.add.s(100, 1), tasks.add.s(200, 2).set(countdown=3_600)])(tasks.total.s())
    run_jobs()

    copy = run_again(Job.objects.get(status="done"))
    run_all()

    assert (copy.return_value, result.get(timeout=1)) == (101, 303)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_copy_does_not_repeat_the_rest_of_its_chain(app, serializer):
    app.conf.accept_content = ["json", "pickle"]
    (tasks.note.si("first").set(serializer=serializer) | tasks.note.si("second"))()
    run_jobs()

    run_again(Job.objects.earliest("pk"))

    assert marks() == ["first", "second", "first"]


def test_a_copy_has_its_own_id_and_no_deadline_but_keeps_the_headers():
    result = tasks.describe_request.apply_async(expires=3_600, retries=2, headers={"tenant": "a"})
    run_jobs()
    expire_message(job_of(result))

    copy = run_again(job_of(result))
    second = run_again(copy)

    assert len({result.id, copy.job_key, second.job_key}) == 3
    assert copy.return_value == {"id": copy.job_key, "retries": 0, "celery_beat_task": None, "tenant": "a"}
    assert (result.state, result.result["retries"]) == ("SUCCESS", 2)


def test_a_requeue_runs_a_dead_letter_whose_message_has_expired():
    result = tasks.add.apply_async([1, "2"], expires=3_600)
    run_jobs()
    expire_message(job_of(result))

    job_of(result).edit_and_requeue({"y": 2})
    run_jobs()

    assert result.get(timeout=1) == 3


def test_a_requeue_resets_the_retries_of_a_cancelled_job():
    result = tasks.count_down.delay(1, countdown=3_600)
    run_jobs()

    job_of(result).cancel()
    job_of(result).requeue(keep_time=False)
    run_jobs()

    assert result.get(timeout=1) == 0


def test_revoking_a_waiting_copy_leaves_the_result_of_the_original():
    result = tasks.add.delay(1, 2)
    run_jobs()
    job_of(result).run_again()

    result.revoke()

    assert result.get(timeout=1) == 3


@pytest.mark.parametrize(
    "name", [f"{TASKS}.charge", f"{TASKS}.charge_with_retries", f"{TASKS}.charge_with_hooks", "class_based_charge"]
)
def test_arguments_are_named_and_sensitive_variables_are_masked(app, name):
    result = app.tasks[name].delay(1, "4242-4242")

    run_jobs()

    call = call_of(job := job_of(result))
    assert call.format_arguments(100) == "order_id=1, card=********"
    assert "declined ********" in call.scrub(job.last_error)


@pytest.mark.parametrize("task", [tasks.charge, tasks.charge_with_retries], ids=["plain", "bound"])
def test_an_edit_finds_a_positional_argument_under_sensitive_variables(task):
    result = task.delay(1, "4242-4242")
    run_jobs()

    job_of(result).edit_and_requeue({"order_id": 5})

    assert (job_of(result).args, job_of(result).kwargs) == ([5, "4242-4242"], {})


def test_typed_arguments_can_be_read_and_found():
    result = tasks.add.delay(ORDER, y=[Decimal("1.50"), date(2026, 1, 2)])
    tasks.add.delay(1, 2)

    job = job_of(result)
    assert str(call_of(job)) == f"add(x={ORDER}, y=[1.50, 2026-01-02])"
    for text in (str(ORDER), f"x:{ORDER}"):
        assert Search(text).ids_in(Job.objects.all(), None) == [job.pk]


def test_typed_arguments_reach_the_task_and_its_copy():
    values = (ORDER, {"z": datetime(2026, 1, 2, tzinfo=UTC), "a": [date(2026, 1, 2), time(3), b"x"]})
    result = tasks.show.delay(*values)
    run_jobs()

    copy = run_again(job_of(result))

    assert result.get(timeout=1) == copy.return_value == repr((values, {}))


def test_a_typed_argument_can_be_edited():
    result = tasks.add.delay(Decimal("1.50"), None)
    run_jobs()

    job_of(result).edit_and_requeue({"x": "2.50", "y": 1})
    run_jobs()

    assert result.get(timeout=1) == Decimal("3.50")


def test_a_job_with_typed_arguments_can_be_revoked():
    result = tasks.show.apply_async([ORDER], countdown=3_600)
    announced = []

    def receive(request, **kwargs):
        announced.extend(request.args)

    signals.task_revoked.connect(receive)
    result.revoke()
    signals.task_revoked.disconnect(receive)

    assert announced == [ORDER]
    assert (job_of(result).status, result.state) == ("cancelled", "REVOKED")


def test_a_long_result_keeps_its_keys_and_shows_no_part_of_a_string():
    long = tasks.render.delay({"token": "s" * 300, "text": "s" * 3_000})
    large = tasks.render.delay(["s" * 1_000] * 20)

    run_jobs()

    assert call_of(job_of(long)).return_value == {"token": "********", "text": "<3000 characters>"}
    assert job_of(large).return_value == "<list>"
