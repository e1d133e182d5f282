"""In a tenant's schema, a command reaches no other tenant's jobs, and changes those of the public schema only by ID."""

import json
from contextlib import nullcontext
from unittest import mock

import pytest
from django.core.management import CommandError

from django_pgqueue import KeyHeldByOtherTenant
from django_pgqueue.db.tenants import packages
from django_pgqueue.management.subcommands import filters
from django_pgqueue.management.subcommands.actions import JOB_ACTIONS
from django_pgqueue.models import Effect, Job, TaskPause
from django_pgqueue.models.finding import table
from tests.support.app.model_tasks import price
from tests.support.app.tasks import nothing
from tests.support.app.tenant_tasks import report
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.helpers import claim_one
from tests.support.jobs import make_job
from tests.support.projects.tenants import project_with_tenants, schema_context

pytestmark = pytest.mark.django_db(transaction=True)

SCHEMAS = ["blue", "green", "public"]
FLAGS = {"edit": "--set b=5", "edit-waiting": "--set b=5", "move": "--to-priority 1", "reschedule": "--to 2h"}


@pytest.fixture(autouse=True)
def _tenants():
    with project_with_tenants():
        yield


def job_in_each_schema(status):
    columns = {"args": [42, 2], "available_at": from_now(HOUR)}
    return {schema: make_job(status, metadata={"tenant": schema}, **columns) for schema in SCHEMAS}


def changed_by(jobs, act):
    """Return the schemas whose job *act* changes or deletes."""

    def rows():
        return {schema: list(Job.objects.filter(pk=job.pk).values()) for schema, job in jobs.items()}

    before = rows()
    act()
    return [schema for schema, row in rows().items() if row != before[schema]]


@pytest.mark.parametrize("name", [*JOB_ACTIONS, "prune"])
@pytest.mark.parametrize("selection", ["--search a=42", "--task add", "--queue default"])
def test_a_filter_changes_only_the_tenants_jobs_and_says_what_it_left(pgqueue, name, selection):
    status = "done" if name == "prune" else JOB_ACTIONS[name].from_statuses[0]
    jobs = job_in_each_schema(status) | {"none": make_job(status, args=[42, 2], available_at=from_now(HOUR))}
    flags = "--older-than 0s" if name == "prune" else FLAGS.get(name, "")

    with schema_context("blue"):
        changed = changed_by(jobs, lambda: pgqueue(name, *selection.split(), *flags.split()))

    assert changed == ["blue"]
    assert pgqueue.errors.startswith(f"2 matching job(s) of the public schema, such as job {jobs['none'].pk}, are left")


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("cancel --all", "done"),
        ("cancel --search a=43", "pending"),
        ("prune --older-than 0s", "failed"),
        ("prune --older-than 2h", "done"),
    ],
)
def test_a_public_job_that_the_command_would_not_change_is_not_mentioned(pgqueue, words, status):
    make_job(status, args=[42, 2], finished_at=None if status == "pending" else ago(HOUR))

    with schema_context("blue"):
        pgqueue(*words.split())

    assert pgqueue.errors == ""


@pytest.mark.parametrize(("limit", "count"), [(3, "At least 3"), (6, "5")])
def test_public_jobs_are_counted_through_the_whole_table_up_to_a_limit(pgqueue, monkeypatch, limit, count):
    monkeypatch.setattr(filters, "COUNTED_PUBLIC_JOBS", limit)
    monkeypatch.setattr(table, "SLICE_ROWS", 2)
    for _ in range(5):
        job_in_each_schema("done")

    with schema_context("blue"):
        assert json.loads(pgqueue("prune", "--older-than", "0s", "--json"))[0]["deleted"] == 5

    assert pgqueue.errors.startswith(f"{count} matching job(s)")


def test_a_loop_over_the_tenants_repeats_each_of_their_jobs_once_and_no_public_one(pgqueue):
    job_in_each_schema("done")

    for schema in ("blue", "green"):
        with schema_context(schema):
            pgqueue("run-again", "--all")

    assert sorted(job.metadata["tenant"] for job in Job.objects.filter(status="pending")) == ["blue", "green"]


@pytest.mark.parametrize("is_own_call", [True, False])
def test_a_search_cancels_a_deferred_call_only_if_it_is_the_tenants(pgqueue, is_own_call):
    with schema_context("blue"):
        price.enqueue(42)
        claim_one()
        with nullcontext() if is_own_call else mock.patch.object(packages, "in_use", lambda: None):
            price.enqueue(42)  # Like a call from SQL, it then has no schema.

        pgqueue("cancel", "--search", "42")

    assert Job.objects.latest("pk").status == ("cancelled" if is_own_call else "pending")
    assert ("1 matching job(s) of the public schema" in pgqueue.errors) != is_own_call


def test_a_running_public_job_of_a_paused_task_is_no_reason_to_repeat_the_command(pgqueue):
    job = make_job("running")
    TaskPause.objects.create(task_path=job.task_path, paused_by="alice")

    with schema_context("blue"):
        assert pgqueue("hold", "--all").startswith("No jobs were held")


def test_an_id_reaches_a_job_of_the_public_schema(pgqueue):
    jobs = job_in_each_schema("pending")

    with schema_context("blue"):
        assert changed_by(jobs, lambda: pgqueue("cancel", jobs["public"].pk)) == ["public"]

    assert pgqueue.errors == ""


def test_the_public_schema_reaches_all_tenants(pgqueue):
    assert changed_by(job_in_each_schema("pending"), lambda: pgqueue("cancel", "--all")) == SCHEMAS


def test_another_tenants_job_is_not_listed_or_found_by_its_id(pgqueue):
    jobs = job_in_each_schema("pending")

    with schema_context("blue"):
        assert [row["id"] for row in json.loads(pgqueue("list", "--json"))] == [jobs["public"].pk, jobs["blue"].pk]
        assert pgqueue("cancel", jobs["green"].pk, code=1) == "0 cancelled, 1 not found\n"
        for name in ("show", "run"):
            with pytest.raises(CommandError, match="There is no job"):
                pgqueue(name, jobs["green"].pk)


@pytest.mark.parametrize(("schema", "reached"), [("blue", ["blue"]), ("public", SCHEMAS)])
def test_another_tenants_effect_is_not_listed_or_answered(pgqueue, schema, reached):
    for name, job in job_in_each_schema("held").items():
        Effect.objects.create(
            key=name, token="t", status="unknown", job_id=job.pk, held_jobs=[job.pk], schema_name=name
        )

    with schema_context(schema):
        listed = json.loads(pgqueue("effects", "--json"))
        pgqueue("effects", "--holding", "--not-happened")

    assert sorted(row["key"] for row in listed) == reached
    assert {effect.key for effect in Effect.objects.all()} == set(SCHEMAS) - set(reached)


def test_a_dependency_in_another_tenant_is_not_requeued(pgqueue):
    jobs = job_in_each_schema("failed")

    with schema_context("blue"):
        dependent = nothing.using(depends_on=jobs.values()).enqueue()
        changed = changed_by(jobs, lambda: pgqueue("requeue", "--dependencies-of", dependent.id))

    assert changed == ["blue", "public"]


@pytest.mark.parametrize(("owner", "caller"), [("public", "blue"), ("blue", "public"), ("blue", "green")])
def test_the_error_for_a_key_names_the_remedy_for_the_public_schema(owner, caller):
    with schema_context(owner):
        report.enqueue(7)

    with schema_context(caller), pytest.raises(KeyHeldByOtherTenant) as raised:
        report.enqueue(7)

    assert ("schema_context()" in str(raised.value)) == ("public" in (owner, caller))
