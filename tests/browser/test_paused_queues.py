"""Pause and resume a queue in a browser."""

import pytest
from django.db import connection

from django_pgqueue.admin import PauseAdmin
from django_pgqueue.db.controls import paused_queues
from django_pgqueue.models import Pause
from tests.support.admin.pages import OVERVIEW

from .conftest import NARROW_AND_WIDE, check_page

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


@NARROW_AND_WIDE
def test_the_form_has_the_title_of_a_subclass(visit, viewport, monkeypatch):
    render = PauseAdmin.render_change_form

    def render_with_title(self, request, context, **options):
        return render(self, request, context | {"title": "Stop deliveries"}, **options)

    monkeypatch.setattr(PauseAdmin, "render_change_form", render_with_title)
    page = visit(viewport=viewport)

    page.goto(f"{OVERVIEW}pause/add/?queue_name=email")
    assert page.get_by_role("heading", name="Stop deliveries").is_visible()
    check_page(page)
    page.get_by_role("button", name="Pause").click()

    assert Pause.objects.get().queue_name == "email"


@NARROW_AND_WIDE
def test_the_overview_says_that_a_colleagues_pause_still_holds(visit, viewport):
    paused_queues.pause(connection, "default", "email", "ada")
    page = visit(viewport=viewport)
    page.goto(OVERVIEW)
    page.get_by_role("button", name="Stop refreshing").click()
    paused_queues.pause(connection, "default", "email", "bob", "provider is down")

    page.get_by_role("button", name="Resume", exact=True).click()

    warning = page.locator(".messagelist .warning").inner_text()
    assert warning == "The queue “email” is still paused. Paused by bob: provider is down."
    assert Pause.objects.get().paused_by == "bob"
    check_page(page)
