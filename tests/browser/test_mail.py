"""Support staff find out what has happened to a message, and stop a mailing."""

import pytest
from django.core import mail

from django_pgqueue.testing import run_jobs
from tests.contrib.mail.conftest import _allow_old_settings, _mail_app, _new_process, smtp  # noqa: F401
from tests.contrib.mail.helpers import ADA, GONE, GREY, LINK, TOKEN, mail_jobs, readers, retry_now, statuses
from tests.support.admin.pages import LIST, OVERVIEW, page_of

from .conftest import NARROW_AND_WIDE, check_page

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def replies(smtp):  # noqa: F811
    return smtp.replies


def test_a_viewer_cannot_read_a_reset_link_that_a_refusal_quotes(replies, visit):
    replies["."] = f"554 5.7.1 Spam URL: {LINK}"
    mail.send_mail("Reset", f"Choose a password: {LINK}", None, [ADA])
    run_jobs()
    page = visit("view_job")

    for url in (OVERVIEW, LIST, f"{LIST}dead-letters/", page_of(mail_jobs().get())):
        page.goto(url)
        assert TOKEN not in page.content()
    assert "Spam URL: https://shop.example/*****/******-********/" in page.locator("#pgqueue-latest").inner_text()

    page.goto(f"{LIST}?q={TOKEN}")
    assert page.locator("#result_list").count() == 0


@NARROW_AND_WIDE
def test_a_viewer_sees_whom_a_successful_job_has_not_reached(replies, visit, viewport):
    mail.send_mail("Hello", "Hello", None, [ADA, GONE, GREY])
    run_jobs()
    del replies[GREY]
    retry_now()
    done, dead_letter = mail_jobs()
    page = visit("view_job", viewport=viewport)

    page.goto(page_of(done))
    assert f"550 No such user (for {GONE})" in page.locator(".pgqueue-metadata").inner_text()
    assert "Sent to 2 of 3 recipients." in page.locator(".pgqueue-summary").inner_text()
    check_page(page)
    page.locator(".pgqueue-metadata").get_by_role("link").click()

    assert page.url.endswith(page_of(dead_letter))


@NARROW_AND_WIDE
def test_an_operator_on_the_pending_tab_is_led_to_cancel_the_whole_mailing(replies, client, visit, viewport):
    for recipients in (readers(30), [ADA]):
        client.get("/admin/")  # Each request is a sender.
        for address in recipients:
            mail.send_mail("Hello", "Hello", None, [address])
    assert set(statuses()) == {"pending", "blocked"}
    page = visit("view_job", "cancel_job", viewport=viewport)

    page.goto(f"{LIST}?status=pending&q=sent_in={mail_jobs().first().metadata['sent_in']}")
    check_page(page)
    page.get_by_role("link", name="Search in all statuses").click()
    page.get_by_role("button", name="Cancel jobs").click()
    page.locator("#content form [type=submit]").click()

    assert statuses() == ["cancelled"] * 30 + ["pending"]
