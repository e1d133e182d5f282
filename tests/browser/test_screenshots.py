"""The screenshots in the docs. ``make screenshots`` saves them; otherwise this checks that no page is too wide."""

import pytest

from django_pgqueue.admin import filters
from tests.support.admin_pages import LIST, page_of

DESKTOP, PHONE = {"width": 1440, "height": 900}, {"width": 390, "height": 844}

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


def test_screenshots(visit, screenshot, shop, monkeypatch):
    monkeypatch.setattr(filters, "task_paths", list)  # hide the test suite's own tasks
    page = visit()

    def show(address, name, height, viewport=DESKTOP, color_scheme="light"):
        page.set_viewport_size(viewport)
        page.emulate_media(color_scheme=color_scheme)
        if address:
            page.goto(address)
        assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
        screenshot(page, name, height)

    show(LIST, "jobs", 900)
    show(LIST, "jobs-phone", 844, PHONE)
    show(page_of(shop.retrying), "job-dark", 900, color_scheme="dark")
    show(None, "job-phone-dark", 844, PHONE, "dark")
    show(f"{LIST}{shop.dead.pk}/edit_and_requeue/", "edit", 640)
    show(f"{LIST}dead-letters/", "dead-letters", 520)
    page.get_by_role("button", name="Requeue").first.click()
    page.get_by_role("button", name="Yes, I\u2019m sure").wait_for()
    show(None, "question", 740)
