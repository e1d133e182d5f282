"""Find a job by its date or by the ID in an error email, and learn why a search is empty."""

from datetime import UTC, datetime, timedelta

import pytest

from django_pgqueue.models import Job
from django_pgqueue.models.finding import table
from tests.support.admin.pages import LIST, run_action, shown_ids, text_of
from tests.support.helpers import backend
from tests.support.jobs import NOON, make_job

pytestmark = pytest.mark.django_db

INSTANT = timedelta(microseconds=1)


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize(
    ("zone", "day", "start", "hours"),
    [
        ("Asia/Tokyo", "2024-03-01", datetime(2024, 2, 29, 15, tzinfo=UTC), 24),
        ("America/Santiago", "2024-04-06", datetime(2024, 4, 6, 3, tzinfo=UTC), 25),
        ("America/Santiago", "2024-09-08", datetime(2024, 9, 8, 4, tzinfo=UTC), 23),
    ],
)
def test_dates_select_whole_days_in_the_projects_time_zone(admin, settings, use_tz, zone, day, start, hours):
    end = start + timedelta(hours=hours)
    before, first, last, after = (make_job(created_at=at).pk for at in (start - INSTANT, start, end - INSTANT, end))
    settings.TIME_ZONE, settings.USE_TZ = zone, use_tz

    assert shown_ids(admin.get(LIST, {"from": day, "to": day})) == [last, first]
    assert shown_ids(admin.get(LIST, {"from": day, "to": ""})) == [after, last, first]
    assert shown_ids(admin.get(LIST, {"to": day})) == [last, first, before]
    assert len(shown_ids(admin.get(LIST, {"from": "1000-01-01", "to": "9999-12-31"}))) == 4


def test_dead_letters_are_selected_by_the_date_of_their_failure(admin):
    jobs = [make_job("failed", finished_at=NOON + timedelta(days=days)) for days in (-1, 0, 1)]

    assert shown_ids(admin.get(f"{LIST}?status=failed&from=2026-03-01&to=2026-03-01")) == [jobs[1].pk]


@pytest.mark.parametrize(
    ("query", "error"),
    [
        ("from=2026-02-30", "Enter a valid date."),
        ("from=0026-03-01", "Enter the year with four digits."),
        ("to=0026-03-01", "Enter the year with four digits."),
        ("to=%00<script>", "Enter a valid date."),
        ("from=2026-03-02&to=2026-03-01", "The first date must not be after the last."),
    ],
)
def test_invalid_dates_are_explained_and_select_nothing(admin, query, error):
    make_job(created_at=NOON)

    response = admin.get(f"{LIST}?{query}")

    assert shown_ids(response) == []
    assert error in text_of(response)
    assert 'name="filter" open>' in text_of(response)
    assert "<script>" not in text_of(response)
    assert "are deleted" not in text_of(response)


@pytest.mark.parametrize("others", [{}, {"status": "done"}, {"queue": "default"}, {"q": "needle"}], ids=str)
def test_a_past_day_is_listed_from_its_own_slice(admin, monkeypatch, others):
    monkeypatch.setattr(table, "SLICE_ROWS", 3)
    monkeypatch.setattr(table, "OUT_OF_ORDER_ROWS", 0)
    days = [-1, -1, 0, 0, 1, 1, 1, 1, 1, 1, 0]  # The last job was imported.
    ids = [make_job("done", created_at=NOON + timedelta(days=each), args=["needle"]).pk for each in days]
    query = {"from": "2026-03-01", "to": "2026-03-01", **others}

    response = admin.get(LIST, query)

    assert shown_ids(response) == [ids[3], ids[2]]
    assert "going back from the last date" in text_of(response)
    assert shown_ids(admin.get(LIST, query | {"everywhere": 1})) == [ids[-1], ids[3], ids[2]]


@pytest.mark.parametrize("query", ["q=needle", "queue=slow", "to=2026-03-01"])
def test_only_a_complete_search_suggests_deletion(admin, monkeypatch, query):
    monkeypatch.setattr(table, "SLICE_ROWS", 1)
    make_job(), make_job()

    assert "are deleted" not in text_of(admin.get(f"{LIST}?{query}"))
    assert "are deleted" in text_of(admin.get(f"{LIST}?{query}&everywhere=1"))


def test_an_action_on_all_matching_jobs_names_and_respects_the_dates(admin):
    inside, _ = make_job(created_at=NOON), make_job(created_at=NOON + timedelta(days=1))
    options = {"query": "?to=2026-03-01", "select_across": "1"}

    [(title, value)] = run_action(admin, "hold", inside, **options).context["conditions"]
    run_action(admin, "hold", inside, confirmed="yes", **options)

    assert (title, value) == ("time of creation", "… \N{EN DASH} 2026-03-01")
    assert Job.objects.get(status="held") == inside


def test_dates_and_periods_replace_each_other_and_keep_other_filters(admin):
    page = text_of(admin.get(f"{LIST}?queue=default&since=day&from=2026-03-01"))

    form = page.partition("pgqueue-dates")[2].partition("</form>")[0]
    assert 'name="queue" value="default"' in form
    assert "since" not in form
    assert 'href="?queue=default&amp;since=hour"' in page


def test_dates_search_only_the_newest_jobs_until_all_are_requested(admin, monkeypatch):
    monkeypatch.setattr(table, "SLICE_ROWS", 2)
    old, *_ = (make_job(created_at=NOON + timedelta(days=days)) for days in range(4))

    more = admin.get(f"{LIST}?to=2026-03-01").context["cl"].partial_search()

    assert shown_ids(admin.get(LIST + more["url"])) == [old.pk]


@pytest.mark.parametrize("prefix", ["id=", "id:"])
def test_the_id_from_an_email_finds_the_job_as_well_as_such_arguments(admin, pgqueue, prefix):
    job = make_job()
    with_argument = make_job(kwargs={"id": job.pk})
    make_job(kwargs={"other": job.pk})

    assert shown_ids(admin.get(LIST, {"q": f"{prefix}{job.pk}"})) == [with_argument.pk, job.pk]
    assert len(pgqueue("list", "--search", f"{prefix}{job.pk}").splitlines()) == 2


@pytest.mark.parametrize(
    ("query", "retention", "is_shown"),
    [
        ("q=missing", "3d", True),
        ("to=2020-01-01", "3d", True),
        ("q=add", "3d", False),
        ("q=missing&status=failed", "3d", False),
        ("q=missing", None, False),
    ],
)
def test_an_empty_search_says_how_long_jobs_are_kept(admin, settings, query, retention, is_shown):
    settings.TASKS = {"default": backend(RETENTION_SECONDS=retention)}
    make_job()

    page = text_of(admin.get(f"{LIST}?{query}"))

    assert ("are deleted after" in page) == ("are deleted after 3 days." in page) == is_shown
