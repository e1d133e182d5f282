"""Find the customer that fills the queue, and pause it, in a browser and with a real worker."""

import pytest

from django_pgqueue.models import Job
from django_pgqueue.overrides import list_overrides, override_limit
from tests.support.admin.pages import LIST
from tests.support.app.override_tasks import sync
from tests.support.workers.processes import wait_for_status

from .conftest import violations

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]

NO_BARRIER = 82


def test_an_operator_pauses_and_resumes_the_flooding_customer_on_a_phone(visit, start_worker):
    flood = [sync.enqueue("flood", NO_BARRIER) for _ in range(12)]
    other = sync.enqueue("other", NO_BARRIER)
    page = visit("view_job", "pause_queue", viewport={"width": 375, "height": 812})
    page.goto(f"{LIST}tasks/")
    page.locator(".pgqueue-limited a").click()
    page.get_by_text("flood").first.wait_for()

    page.get_by_role("link", name="Concurrency groups").click()
    page.get_by_role("link", name="Pause…").first.click()
    page.get_by_label("Note").fill("slow API")
    assert violations(page) == []
    page.get_by_role("button", name="Apply").click()
    page.get_by_role("button", name="Resume").wait_for()
    assert violations(page) == []
    assert page.evaluate("document.documentElement.scrollWidth") <= 375

    start_worker()
    wait_for_status(other.id, "done")
    assert Job.objects.filter(status="blocked", attempts=0).count() == 12

    page.get_by_role("button", name="Resume").click()
    for result in flood:
        wait_for_status(result.id, "done")


def test_an_adjusted_override_still_ends(visit):
    sync.enqueue("flood", NO_BARRIER)
    override_limit("limit:flood", max_running=0, duration="2h")
    page = visit()
    page.goto(f"{LIST}groups/")

    page.get_by_role("link", name="Limit…", exact=True).click()
    page.get_by_label("Jobs at a time").fill("1")
    page.get_by_role("button", name="Apply").click()
    page.get_by_role("link", name="Pause…").wait_for()

    [override] = list_overrides()
    assert override.limits.max_running == 1
    assert (override.until - override.set_at).total_seconds() == pytest.approx(7200, rel=0.1)
