"""An option of a Celery call or beat entry overrides that of its task, which overrides the app's setting."""

from collections import defaultdict
from unittest import mock

import celery
import pytest
from celery.app.task import extract_exec_options

from django_pgqueue import registry, schedules
from django_pgqueue.execution import attempt
from django_pgqueue.execution.task_settings import timeout_of
from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.features import precedence
from tests.support.helpers import claim_one

pytestmark = [pytest.mark.django_db, pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")]

SETTINGS = dict(celery.Task.from_config) | {"time_limit": "task_time_limit", "soft_time_limit": "task_soft_time_limit"}
CALL_OPTIONS = {*extract_exec_options(celery.Task), "ignore_result"}
# The bridge reads none of these. Only Celery's own code does, or a broker would.
NOT_OURS = {
    *("acks_on_failure", "acks_on_failure_or_timeout", "acks_on_timeout", "compression", "delivery_mode", "exchange"),
    *("immediate", "mandatory", "reject_on_worker_lost", "retry_on_worker_lost", "routing_key", "serializer"),
    *("store_eager_result", "store_errors_even_if_ignored", "track_started"),
}
LEVELS = {"call": CALL_OPTIONS - NOT_OURS, "task": {*CALL_OPTIONS, *SETTINGS} - NOT_OURS, "app": {*SETTINGS} - NOT_OURS}


def finished_job():
    run_jobs()
    return Job.objects.get(status="done")


def soft_time_limit():
    path = "django_pgqueue.contrib.celery.runner.call_with_soft_timeout"
    with mock.patch(path, side_effect=lambda call, *limit: call()) as limited:
        finished_job()
    return limited.call_args.args[1]


def seconds_until_expiry():
    from django_pgqueue.contrib.celery import jobs

    job = finished_job()
    return round(((job.expires_at or jobs.request_of(job).expires) - job.created_at).total_seconds(), -3)


# Two values, and how to tell which has applied. A new option of Celery's fails until it is listed here or above.
OPTIONS = {
    "acks_late": ([False, True], lambda: finished_job().max_attempts > 1),
    "expires": ([1_000, 2_000], seconds_until_expiry),
    "ignore_result": ([False, True], lambda: finished_job().return_value is None),
    "priority": ([0, 5], lambda: finished_job().priority),
    "queue": (["email", "slow"], lambda: finished_job().queue_name),
    "rate_limit": (["2/s", "3/s"], lambda: f"{finished_job().lane_rate}/s"),
    "soft_time_limit": ([30, 60], soft_time_limit),
    "time_limit": ([30, 60], lambda: timeout_of(attempt.run(claim_one(), None).running.task, "default")),
}


def answer():
    return 42


@pytest.mark.system
@pytest.mark.parametrize("sender", ["apply_async", "beat"])
@pytest.mark.parametrize(("option", "chosen", "winner"), precedence.cases(LEVELS))
def test_the_most_specific_level_applies(app, request, sender, option, chosen, winner):
    values, observe = OPTIONS[option]
    given = defaultdict(dict, {level: {option: values[index]} for level, index in chosen.items()})
    app.conf.update({SETTINGS[name]: value for name, value in given["app"].items()})
    # Celery copies the settings to the base class once, so let this task read them again.
    task = app.task(name="precedence", shared=False, **{option: None, **given["task"]})(answer)
    request.addfinalizer(lambda: app.tasks.pop("precedence"))

    if sender == "beat":
        app.conf.beat_schedule = {"entry": {"task": task.name, "schedule": 9_000, "options": given["call"]}}
        registry.import_task_modules()
        Schedule.objects.create(backend="default", name="entry", **schedules.declared["entry"].definition(5)).run_now()
    else:
        task.apply_async(**given["call"])

    assert observe() == values[winner]
