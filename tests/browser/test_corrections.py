"""Find a cancelled job by its date and requeue it without running it early, on a wide and a narrow screen."""

import pytest

from tests.support.admin_pages import LIST, NOON, make_job
from tests.support.helpers import row
from tests.support.rows import HOUR, from_now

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
