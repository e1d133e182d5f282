"""Following a dead letter to its handler, and reading why a job snoozed, in a browser."""

import pytest

from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST
from tests.support.app.handler_tasks import await_export, work

from .conftest import NARROW_AND_WIDE, check_page

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


@NARROW_AND_WIDE
def test_a_requeue_cancels_the_handler_that_the_page_links_to(visit, screenshot, viewport):
    job_id = work.enqueue("error").job_id
    run_jobs(queue_names=["default"])
    page = visit(viewport=viewport)
    page.goto(f"{LIST}{job_id}/change/")
    check_page(page)
    screenshot(page, f"handled-{viewport['width']}", 1500)
    details = page.locator(".pgqueue-details")

    page.locator("#pgqueue-requeue").click()
    details.get_by_role("link", name=str(job_id + 1), exact=True).click()

    page.get_by_text("because its dead letter was requeued.").wait_for()
    check_page(page)
    screenshot(page, f"handler-{viewport['width']}", 1200)
    details.get_by_role("link", name=str(job_id), exact=True).click()
    page.wait_for_url(f"**/{job_id}/change/")


@NARROW_AND_WIDE
def test_the_list_and_the_page_say_why_a_job_snoozed(visit, screenshot, viewport):
    job_id = await_export.enqueue("Kx81mQ7zR2").job_id
    run_jobs()
    page = visit(viewport=viewport)

    for name, url in (("list", LIST), ("page", f"{LIST}{job_id}/change/")):
        page.goto(url)

        assert page.get_by_text("Snoozed: The <export> for ******** isn't ready.").is_visible()
        check_page(page)
        screenshot(page, f"snoozed-{name}-{viewport['width']}", 800)
