"""Recording the outcome of an effect in a browser."""

import pytest

from django_pgqueue import once
from tests.support.admin.pages import LIST
from tests.support.features.effects import Gateway, run_attempt, run_next_attempt

from .conftest import NARROW_AND_WIDE, check_page, violations

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]
PAGES = "/admin/django_pgqueue/effect/"


@pytest.mark.parametrize(("width", "color_scheme"), [(1440, "light"), (390, "dark")])
def test_recording_outcome_resumes_job(visit, screenshot, width, color_scheme):
    gateway = Gateway(TimeoutError("The read operation timed out"))
    job_id, _ = run_attempt(lambda: once("charge:order-102", gateway.charge, unknown="hold")["id"])
    run_next_attempt(job_id)
    page = visit(viewport={"width": width, "height": 900}, color_scheme=color_scheme)

    page.goto(PAGES)
    assert violations(page) == []
    assert page.evaluate("document.querySelector('#result_list').getBoundingClientRect().right <= innerWidth")
    screenshot(page, f"effects-{width}-{color_scheme}", 900)
    page.locator(".action-select").check()
    page.get_by_label("Action:").select_option("answer_selected")
    page.locator("button[name=index]").click()
    page.get_by_text("The answer applies to 1 effect.").wait_for()
    assert violations(page) == []
    screenshot(page, f"answer-{width}-{color_scheme}", 900)
    page.get_by_role("button", name="No, take me back").click()
    page.get_by_role("link", name="charge:order-102").click()
    assert violations(page) == []
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    screenshot(page, f"effect-{width}-{color_scheme}", 900)
    page.get_by_label("It happened").check()
    page.get_by_label("Result").fill('{"id": 102}')
    page.get_by_role("button", name="Save", exact=True).click()

    page.get_by_text("The outcome was recorded.").wait_for()
    assert (run_next_attempt(job_id).result, gateway.calls) == ("102", 1)


@NARROW_AND_WIDE
def test_the_page_of_a_job_that_has_failed_for_an_effect_leads_to_its_outcome(visit, viewport):
    gateway = Gateway(TimeoutError("The read operation timed out"))
    job_id, _ = run_attempt(lambda: once("charge:order-102", gateway.charge, unknown="fail")["id"])
    run_next_attempt(job_id)
    page = visit(viewport=viewport)
    page.goto(f"{LIST}{job_id}/change/")
    check_page(page)

    [button] = page.get_by_role("link", name="Record the outcome…").all()
    button.click()
    page.get_by_label("It happened").check()
    page.get_by_label("Result").fill('{"id": 102}')
    page.get_by_role("button", name="Save", exact=True).click()
    assert page.get_by_text("runs again only if you requeue it").is_visible()
    page.goto(f"{LIST}{job_id}/change/")
    page.get_by_role("button", name="Requeue", exact=True).click()

    assert (run_next_attempt(job_id).result, gateway.calls) == ("102", 1)
