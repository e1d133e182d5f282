"""Staff who may only view jobs can neither read nor search for a copy of a secret."""

import pytest

from django_pgqueue import once
from django_pgqueue.models import Schedule
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, OVERVIEW
from tests.support.admin.secret_copies import COPIES
from tests.support.app.admin_tasks import greet
from tests.support.features.effects import run_attempt

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def viewer(visit):
    return visit("view_job", "view_schedule", "view_effect")


def assert_is_masked(page, secret):
    """The source has what is folded or in a tooltip, and the text has what tags interrupt."""
    assert "********" in page.inner_text("body")
    assert str(secret) not in page.content() + page.text_content("html")


def search(page, text):
    """Return the number of jobs that the list's search finds."""
    page.goto(LIST)
    page.locator("#searchbar").fill(text)
    page.locator("#searchbar").press("Enter")
    page.wait_for_url("**/?*q=*")
    return page.locator("#result_list a[href*='/change/']").count()


@pytest.mark.parametrize("kind", ["key", "key of letters", "number", "uuid"])
def test_a_copy_in_another_argument(viewer, kind):
    secret, context = COPIES[kind]
    greet.enqueue(secret, context, user_id=7)
    run_jobs()
    Schedule.for_task(greet, "nightly", "@daily", args=[secret, context]).save()

    assert (search(viewer, str(secret)), search(viewer, f"{secret}=3")) == (0, 0)
    assert search(viewer, "user_id=7")
    assert_is_masked(viewer, secret)
    viewer.locator("#result_list a[href*='/change/']").first.click()
    assert_is_masked(viewer, secret)
    assert "user_id=7" in viewer.inner_text("body")
    viewer.goto(f"{OVERVIEW}schedule/")
    viewer.get_by_role("link", name="nightly").click()
    assert_is_masked(viewer, secret)


def test_a_token_in_the_link_of_an_effects_result(viewer):
    token = "dv7Qx29LkP4m"
    run_attempt(lambda: once("sign-up:7", lambda: {"token": token, "link": f"https://example.com/?t={token}"}))

    viewer.goto(f"{OVERVIEW}effect/?q=sign-up:7")
    viewer.get_by_role("link", name="sign-up:7").click()

    assert_is_masked(viewer, token)
    assert "https://example.com/?t=********" in viewer.inner_text("body")
