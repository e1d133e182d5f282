"""Resume a quota in a browser."""

from functools import partial

import pytest
from django.db import connection

from django_pgqueue import Quota
from django_pgqueue.db import quotas
from django_pgqueue.db.base import fetch
from django_pgqueue.models import QuotaState

from .conftest import violations

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


def test_an_operator_resumes_a_quota_on_a_phone(visit, screenshot):
    Quota("shop:17", "2/s").pause("20m")
    Quota("llm-tokens", "90000/m").acquire(80_000)
    for _ in range(8):
        quotas.reserve(partial(fetch, connection), quotas.Limit("llm-tokens", 90_000, 60, 1), 90_000, 0, 3_600)
    page = visit("view_job", "pause_queue", viewport={"width": 1280, "height": 900})
    page.goto("/admin/django_pgqueue/job/groups/")
    assert violations(page) == []
    screenshot(page, "quotas", 460)

    page.set_viewport_size({"width": 390, "height": 844})
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    page.get_by_role("button", name="Resume").click()

    page.get_by_text("was resumed").wait_for()
    assert not QuotaState.objects.filter(paused_until__isnull=False).exists()
