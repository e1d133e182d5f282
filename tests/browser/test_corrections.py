"""Correct jobs without running them early by mistake, on a wide and a narrow screen."""

import pytest

from tests.support.admin.pages import LIST
from tests.support.app.action_tasks import latest
from tests.support.database.rows import HOUR, from_now
from tests.support.helpers import row
from tests.support.jobs import NOON, make_job

from .conftest import violations

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize("width", [1280, 375])
def test_a_job_is_found_by_date_and_keeps_its_time(visit, width):
    job = make_job("cancelled", args=[1, 2], created_at=NOON, available_at=from_now(HOUR))
    make_job("cancelled", args=[1, 2])
    page = visit(viewport={"width": width, "height": 800})
    page.goto(f"{LIST}?status=cancelled")

    page.locator("summary", has_text="Time of creation").click()
    for label in ("From", "To"):
        page.get_by_label(label, exact=True).fill("2026-03-01")
    assert violations(page) == []
    with page.expect_navigation():
        page.get_by_role("button", name="Apply dates").click()
    page.locator(".field-short_task a").click()
    with page.expect_navigation():
        page.locator("#pgqueue-requeue").click()
    assert page.get_by_label("Keep the scheduled time").is_checked()
    assert violations(page) == []
    with page.expect_navigation():
        page.get_by_role("button", name="Requeue").click()

    assert row(job.pk, "status", "available_at") == ("pending", job.available_at)


@pytest.mark.parametrize("width", [1280, 375])
def test_the_forms_explain_refusals_and_warn_about_an_earlier_time(visit, width):
    def submit(label, text, button, message):
        page.get_by_label(label).fill(text)
        with page.expect_navigation():
            page.get_by_role("button", name=button).click()
        assert page.get_by_text(message).is_visible()
        assert violations(page) == []

    later = latest.using(run_after="30d")
    job_id = later.enqueue(7, "old").job_id
    page = visit(viewport={"width": width, "height": 800})

    page.goto(f"{LIST}{job_id}/edit/")
    later.enqueue(7, "newer")
    submit("note", "edited", "Save", "nothing was saved")

    page.goto(f"{LIST}{job_id}/reschedule/")
    submit("New time", "1830", "Reschedule", "Add a unit")
    submit("New time", "2h", "Reschedule", "was brought forward")
