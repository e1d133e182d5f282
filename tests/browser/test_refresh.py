"""The job page and the job list follow the database without a reload."""

from datetime import timedelta

import pytest

from django_pgqueue.models import Job
from tests.support.admin.pages import LIST, page_of
from tests.support.helpers import wait_until
from tests.support.jobs import NOON, make_attempt, make_job, make_jobs

try:
    from playwright.sync_api import expect
except ImportError:  # the `browser` fixture skips these tests with installation instructions
    expect = None

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]

# It drops the options, whose timeout would follow the test's clock.
COUNT_FETCHES = "window.fetches = 0; const real = fetch; window.fetch = (url) => (fetches++, real(url)); 0"


def open_with_clock(visit, address):
    """Open a page whose timers the test advances, and which counts its fetches until it is reloaded."""
    page = visit()
    page.clock.install(time=NOON)
    page.clock.pause_at(NOON + timedelta(days=1))
    page.goto(address)
    page.evaluate(COUNT_FETCHES)
    return page


def advance_until(page, selector):
    wait_until(lambda: page.clock.run_for(5_000) or page.locator(selector).count(), selector)


def fetches_in_a_minute(page):
    before = page.evaluate("fetches")
    page.clock.run_for(60_000)
    return page.evaluate("fetches") - before


def test_job_page_follows_its_job_until_it_has_finished(visit):
    job = make_job()
    page, row = open_with_clock(visit, page_of(job)), Job.objects.filter(pk=job.pk)

    make_attempt(job)
    claim = {"claimed_by": "host-a", "claimed_at": NOON, "lease_until": NOON, "attempts": 2}
    row.update(status="running", progress={"done": 3, "total": 4}, **claim)
    advance_until(page, ".pgqueue-summary .running")

    expect(page.get_by_role("progressbar")).to_have_attribute("value", "75")
    expect(page.locator(".pgqueue-attempts .pgqueue-state")).to_have_text(["running", "error"])

    row.update(status="done", finished_at=NOON, lease_until=None, return_value="sent")
    advance_until(page, ".pgqueue-result")

    assert fetches_in_a_minute(page) == 0
    page.get_by_role("button", name="Run again").click()
    page.get_by_text("was enqueued again").wait_for()


def test_list_refreshes_on_request_unless_it_is_in_use(visit):
    make_job()
    page = open_with_clock(visit, LIST)
    assert fetches_in_a_minute(page) == 0

    page.locator(".action-select").check()
    page.get_by_role("button", name="Auto-refresh").click()
    assert fetches_in_a_minute(page) == 0

    page.locator(".action-select").uncheck()
    page.locator("#searchbar").fill("unfinished")
    assert fetches_in_a_minute(page) == 0

    make_jobs(2, "held")
    page.locator("#searchbar").blur()
    advance_until(page, "#result_list .held")

    expect(page.locator("#searchbar")).to_have_value("unfinished")
    page.locator("#action-toggle").check()
    expect(page.locator(".action-counter")).to_have_text("3 of 3 selected")
    page.get_by_label("Action:").select_option("cancel")
    page.locator("button[name=index]").click()
    page.get_by_text("3 jobs were cancelled.").wait_for()
    expect(page.get_by_role("button", name="Stop refreshing")).to_be_visible()
