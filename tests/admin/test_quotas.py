"""Quotas on the page of concurrency groups."""

import re
from functools import partial

import pytest
from django.db import connection
from django.urls import reverse
from django.utils.html import strip_tags

from django_pgqueue import Quota
from django_pgqueue.admin.job_pages.quotas import SHOWN_QUOTAS
from django_pgqueue.db import quotas
from django_pgqueue.db.base import fetch
from django_pgqueue.models import QuotaState
from tests.support.database.rows import ago

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

URL = reverse("admin:django_pgqueue_job_groups")


def rows(client):
    table = client.get(URL).content.decode().partition('aria-labelledby="pgqueue-quotas"')[2]
    found = re.findall(r'<tr role="row">(.*?)</tr>', table, re.DOTALL)[1:]
    return [" ".join(strip_tags(row).split()) for row in found]


def paused(name="api"):
    Quota(name, "10/s").pause("3h")
    return QuotaState.objects.get(name=name)


@pytest.mark.parametrize("use_tz", [True, False])
def test_paused_quotas_come_first_and_idle_ones_are_left_out(viewer, settings, use_tz):
    settings.USE_TZ = use_tz
    Quota("idle", "1/s").acquire(0)
    Quota("<b>tokens</b>", "24000/day").acquire(5_000)
    quotas.reserve(partial(fetch, connection), quotas.Limit("<b>tokens</b>", 24_000, 86_400, 1), 2_000, 60, 60)
    QuotaState.objects.update(paused_until=ago(60))
    paused()

    assert rows(viewer) == [
        "api 10 per 1 s in 3 hours \N{EN DASH} in 3 hours paused",
        "&lt;b&gt;tokens&lt;/b&gt; 24,000 per 24 h in 5 hours in 7 hours \N{EN DASH} active",
    ]


def test_the_section_is_absent_without_quotas_and_limited_with_many(viewer):
    assert "uotas" not in viewer.get(URL).content.decode()

    for number in range(SHOWN_QUOTAS + 1):
        paused(f"shop:{number}")

    assert len(rows(viewer)) == SHOWN_QUOTAS
    assert "Only the busiest quotas" in viewer.get(URL).content.decode()


def test_an_operator_resumes_a_quota(make_staff):
    operator, state = make_staff("view_job", "pause_queue"), paused("line\nbreak")
    paused("other")
    assert rows(operator)[0].endswith("paused Resume")

    page = operator.post(URL, {"quota": state.pk}, follow=True).content.decode()

    assert "was resumed" in page
    assert [row.split()[0] for row in rows(operator)] == ["other"]


@pytest.mark.parametrize("value", ["", "api", "0", "9" * 30])
def test_resuming_an_unknown_quota_changes_nothing(admin, value):
    paused()

    assert "is not paused" in admin.post(URL, {"quota": value}, follow=True).content.decode()
    assert len(rows(admin)) == 1


def test_resuming_needs_a_permission(viewer):
    assert viewer.post(URL, {"quota": paused().pk}).status_code == 403
    assert len(rows(viewer)) == 1
