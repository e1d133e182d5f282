"""On a tenant's site, the pages and metrics show and change nothing. The operator's site covers all tenants."""

import pytest
from django.contrib import admin as django_admin
from django.contrib.auth.models import User
from django.urls import reverse

from django_pgqueue import views
from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Effect, Job, Schedule
from django_pgqueue.models.tables import queue_models
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import page_of, run_action, text_of
from tests.support.app.tenant_tasks import receipt, report
from tests.support.jobs import make_job
from tests.support.projects.tenants import project_with_tenants, schema_context

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]


@pytest.fixture(autouse=True)
def _tenants():
    with project_with_tenants():
        yield


def every_url():
    for model in filter(django_admin.site.is_registered, queue_models()):
        for pattern in django_admin.site.get_model_admin(model).urls:
            if pattern.name:
                yield reverse(f"admin:{pattern.name}", args=[1] * len(pattern.pattern.converters))


def test_a_tenants_superuser_can_open_no_page_and_change_nothing(admin):
    job, urls = make_job(), list(every_url())

    with schema_context("blue"):
        statuses = {send(url).status_code for url in urls for send in (admin.get, admin.post)}
        statuses.add(run_action(admin, "cancel", job, confirmed="yes").status_code)
        index = admin.get("/admin/")
        app_index = admin.get("/admin/django_pgqueue/")

    assert len(urls) > 25 and statuses == {403}
    assert "django_pgqueue" not in index.content.decode() and app_index.status_code == 404
    assert Job.objects.get().status == "pending"


@pytest.mark.parametrize(("schema", "status"), [("blue", 401), ("public", 200)])
def test_only_the_operators_staff_sees_the_metrics(rf, schema, status):
    request = rf.get("/metrics/")
    request.user = User(is_staff=True, is_superuser=True)

    with schema_context(schema):
        assert views.metrics(request).status_code == status


def test_a_subclass_can_make_a_tenants_site_the_operators(admin, monkeypatch):
    monkeypatch.setattr(JobAdmin, "is_available", lambda self, request: True)

    with schema_context("blue"):
        assert admin.get(page_of(make_job())).status_code == 200


def test_the_operator_sees_the_effects_of_every_tenant(admin):
    Effect.objects.create(key="charge of blue", status="unknown", token="token", schema_name="blue")

    assert "charge of blue" in text_of(admin.get("/admin/django_pgqueue/effect/"))


def schedule_of(name, task, number):
    with schema_context(name):
        schedule = Schedule.for_task(task, name, "@daily", args=[number])
        schedule.save()
    return schedule


def edit(client, schedule, **changes):
    response = submit_form(client.get(f"/admin/django_pgqueue/schedule/{schedule.pk}/change/"), **changes)
    schedule.refresh_from_db()
    return response


def test_an_edit_to_a_key_of_another_tenant_is_an_error_in_the_form(admin):
    schedule_of("blue", report, 7)
    schedule = schedule_of("green", report, 8)

    response = edit(admin, schedule, args="[7]")

    assert "belongs to the schema 'blue'" in response.context["adminform"].form.errors["args"][0]
    assert schedule.args == [8]


def test_a_schedule_whose_key_already_collides_can_still_be_moved(admin):
    blue, green = schedule_of("blue", report, 7), schedule_of("green", report, 8)
    Schedule.objects.filter(pk=green.pk).update(args=[7], keys=blue.keys | {"metadata": {"tenant": "green"}})

    edit(admin, green, expression="@hourly")

    assert green.expression == "@hourly"


@pytest.mark.parametrize(
    ("changes", "job_key"), [({"args": "[8]"}, "blue:receipt:8"), ({"task_path": report.module_path}, "report:7")]
)
def test_an_edited_schedule_stays_in_its_schema(admin, changes, job_key):
    schedule = schedule_of("blue", receipt, 7)

    edit(admin, schedule, **changes)

    assert (schedule.keys["job_key"], schedule.keys["metadata"]) == (job_key, {"tenant": "blue"})
