"""A template calls any method that it names, so each one that changes something must refuse."""

import inspect

import pytest
from django.apps import apps
from django.template import Context as TemplateContext
from django.template import Template

from django_pgqueue import Context, JobResult, PgQueueBackend, Quota, Task
from django_pgqueue.models import Job, Worker
from tests.support.app import tasks

# Add a new method here, or decorate it with @alters_data.
READ_ONLY = {
    *("adependency_counts", "alive", "arefresh", "await_finished", "check", "check_can_finish", "dependencies"),
    *("dependency_counts", "dry_run", "expected", "for_task", "foreign_queues", "get_backend", "get_queryset"),
    *("dependency_jobs", "live", "waiting"),
    *("get_result", "is_alive", "job_options", "known_progress", "masked_call", "metadata_for", "next_runs"),
    *("refresh", "result_of", "sibling_backends", "stack", "state", "stats", "timing", "title", "uses_database"),
    *("using", "validate_task", "wait", "with_silence"),
}


def test_every_public_method_is_read_only_or_alters_data():
    models = list(apps.get_app_config("django_pgqueue").get_models())
    sets = [type(each) for model in (Job, Worker) for each in (model.objects, model.objects.all())]

    unmarked = {
        f"{owner.__name__}.{name}"
        for owner in (*models, *sets, Context, JobResult, PgQueueBackend, Quota, Task)
        for name, method in inspect.getmembers(owner, inspect.isfunction)
        if method.__module__.startswith("django_pgqueue") and not name.startswith("_")
        if name not in READ_ONLY and not getattr(method, "alters_data", False)
    }

    assert unmarked == set()


@pytest.mark.django_db
@pytest.mark.parametrize("name", ["result.cancel", "job.cancel", "jobs.hold", "manager.cancel", "task.enqueue"])
def test_a_template_changes_no_job(name):
    result = tasks.add.enqueue(1, 2)
    values = {"result": result, "job": Job.objects.get(), "jobs": Job.objects.all(), "manager": Job.objects}

    Template("{{ " + name + " }}").render(TemplateContext({**values, "task": tasks.add}))

    assert [job.status for job in Job.objects.all()] == ["pending"]
