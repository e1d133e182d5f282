"""Edit typed arguments, tell the causes of dead letters apart, and open a job under an annotated permission rule."""

from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo

import pytest
from django.contrib.admin import site

from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST
from tests.support.app import tasks
from tests.support.app.annotated_tasks import invoice

from .conftest import violations

if TYPE_CHECKING:
    from django.http import HttpRequest

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]

IN_BERLIN = datetime(2030, 5, 17, 9, tzinfo=ZoneInfo("Europe/Berlin"))


def test_an_edited_job_gets_a_decimal_after_an_invalid_one_is_refused(visit):
    job_id = invoice.enqueue("seven", postcode="10115", at=IN_BERLIN).job_id
    page = visit()
    page.goto(f"{LIST}{job_id}/edit/")

    page.get_by_label("amount").fill("19,90")
    page.get_by_role("button", name="Save").click()
    assert page.get_by_text("'19,90' is not a valid decimal").is_visible()
    assert violations(page) == []
    for label, text in [("amount", "19.90"), ("number", "7"), ("postcode", "null")]:
        page.get_by_label(label, exact=True).fill(text)
    page.get_by_role("button", name="Save").click()

    [result] = run_jobs()
    assert (result.args, result.kwargs["postcode"]) == ([7], None)
    assert repr([result.kwargs["amount"], result.kwargs["at"]]) == repr([Decimal("19.90"), IN_BERLIN])


def test_an_edited_schedule_keeps_the_time_zone_of_another_argument(visit):
    schedule = Schedule.for_task(invoice, "nightly", "30 2 * * *", args=[7], kwargs={"at": IN_BERLIN})
    schedule.save()
    page = visit()
    page.goto(f"/admin/django_pgqueue/schedule/{schedule.pk}/change/")

    page.get_by_label("Positional arguments:").fill("[7, 19.90]")
    page.get_by_role("button", name="Save and continue editing").click()
    page.get_by_role("button", name="Run now").click()

    [result] = run_jobs()
    assert repr((result.args, result.kwargs)) == repr(([7, Decimal("19.90")], {"at": IN_BERLIN}))


def test_discarding_one_cause_leaves_the_dead_letters_of_another_raise_statement(visit, monkeypatch):
    def bill(context):
        if context.task_result.job_id in expired:
            raise ValueError(f"The card of job {context.task_result.job_id} has expired.")
        raise ValueError("This is a test account.")

    monkeypatch.setitem(tasks.ACTS, "bill", bill)
    job_ids = [tasks.act_with_context.using(max_attempts=1).enqueue("bill").job_id for _ in range(5)]
    expired = job_ids[:3]
    run_jobs()
    page = visit()
    page.goto(f"{LIST}dead-letters/")

    assert page.locator("td.pgqueue-jobs a").all_inner_texts() == ["3 jobs", "2 jobs"]
    page.get_by_role("row").filter(has_text="test account").get_by_role("button", name="Discard").click()
    page.get_by_role("button", name="Discard dead letters").click()

    assert sorted(Job.objects.values_list("pk", flat=True)) == expired


def test_a_job_is_shown_and_cancelled_under_a_rule_with_a_deferred_annotation(visit, monkeypatch):
    model_admin = site.get_model_admin(Job)

    class ShopAdmin(type(model_admin)):
        def has_view_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
            return request.user.is_superuser

    monkeypatch.setattr(model_admin, "__class__", ShopAdmin)
    job_id = invoice.enqueue(7).job_id
    page = visit()

    assert page.goto(f"{LIST}{job_id}/change/").status == 200
    page.locator("#pgqueue-cancel").click()

    assert Job.objects.get().status == "cancelled"
