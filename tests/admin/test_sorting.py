"""Sorting the job list by a column."""

import pytest

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.changelist import CappedPaginator
from django_pgqueue.models import Job
from tests.support.admin.pages import LIST, run_action, shown_ids, text_of
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("4", "running done pending"),
        ("-4", "pending done running"),
        ("5", "done running pending"),
        ("-5", "running done pending"),
        ("-6", "done running pending"),
        ("8", "running done pending"),
        ("-8.-6", "pending done running"),
        *((unsortable, "running done pending") for unsortable in ("1", "7", "99", "x", "")),
    ],
)
def test_a_column_sorts_by_what_it_shows(admin, order, expected):
    ids = {
        "pending": make_job(available_at=from_now(HOUR), claimed_at=ago(9 * HOUR), priority=1).pk,
        "done": make_job("done", claimed_at=ago(70), finished_at=ago(60), attempts=3).pk,
        "running": make_job("running", claimed_at=ago(HOUR)).pk,
    }

    page = admin.get(LIST, {"o": order})

    assert shown_ids(page) == [ids[name] for name in expected.split()]
    assert "were sorted" not in text_of(page)


@pytest.mark.parametrize("query", [{}, {"status": "pending"}, {"q": "add"}, {"queue": "default"}])
def test_only_the_listed_jobs_are_sorted_in_a_stable_order(admin, monkeypatch, query):
    def listed(**order):
        return [pk for page in (1, 2, 3) for pk in shown_ids(admin.get(LIST, {**query, **order, "p": page}))]

    monkeypatch.setattr(CappedPaginator, "limit", 6)
    monkeypatch.setattr(JobAdmin, "list_per_page", 2)
    attempts = {make_job(attempts=number % 2).pk: number % 2 for number in range(9)}

    assert listed(o="6") == sorted(listed(), key=lambda pk: (attempts[pk], -pk))
    assert "Only the first 6 jobs" in text_of(admin.get(LIST, {**query, "o": "6"}))


def test_an_action_on_all_matching_jobs_reaches_beyond_the_sorted_ones(admin, monkeypatch):
    monkeypatch.setattr(CappedPaginator, "limit", 2)
    jobs = [make_job() for _ in range(5)]

    run_action(admin, "cancel", jobs[0], query="?status=pending&o=-4", select_across="1", confirmed="yes")

    assert Job.objects.filter(status="cancelled").count() == 5
