"""A search that continues with older jobs stays at its position when the list is sorted."""

import re
from html import unescape

import pytest

from tests.support.admin.pages import LIST, shown_ids, text_of
from tests.support.jobs import make_job

pytestmark = pytest.mark.django_db


def test_sorting_keeps_the_position(admin):
    ids = [make_job("held", args=["needle"]).pk for _ in range(4)]

    page = admin.get(f"{LIST}?q=needle&older={ids[1]}")

    links = set(re.findall(r'href="(\?o=[^"]*)"', unescape(text_of(page))))
    assert links and sorted(shown_ids(page)) == ids[:2]
    for link in links:
        assert sorted(shown_ids(admin.get(LIST + link))) == ids[:2], link
