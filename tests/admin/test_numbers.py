"""Identifiers are never localized, and pages explain the counts that overlap or lag."""

import re
from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.admin import JobAdmin, WorkerAdmin
from django_pgqueue.models import Effect, Pause, ScheduleProgress
from tests.support.admin.pages import (
    LIST,
    OVERVIEW,
    numbers_of,
    page_of,
    rows_of,
    run_action,
    run_page_action,
    shown_ids,
    text_of,
)
from tests.support.app import admin_tasks
from tests.support.features.monitoring import make_worker
from tests.support.features.schedules import make_schedule
from tests.support.jobs import make_attempt, make_job

from .conftest import MAIN_PAGES

ID = 987_654_000
LOCALIZED_ID = r".{0,60}987[.,]654[.,]\d{3}"

pytestmark = [pytest.mark.system, pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


@pytest.fixture(autouse=True)
def _with_separators(settings):
    settings.USE_THOUSAND_SEPARATOR = True


@pytest.mark.parametrize("language", ["en", "de"])
def test_no_page_localizes_an_identifier(admin, settings, language):
    settings.LANGUAGE_CODE = language
    make_worker(pk=ID, process_id=ID)
    jobs = [
        make_job("failed", pk=ID, args=[ID, ID], metadata={"user": ID}),
        make_job("running", pk=ID + 1, claimed_by=f"web-1:{ID}:1", lane="order:a"),
        make_job("blocked", pk=ID + 2, lane="order:a"),
        make_job("held", pk=ID + 3),
        make_job("done", pk=ID + 4, return_value=ID),
    ]
    make_attempt(jobs[0], ended_at=timezone.now())
    dependent = admin_tasks.notify_merchant.using(depends_on=[ID + 1]).enqueue(ID)
    schedule = make_schedule(id=ID)
    ScheduleProgress.objects.create(schedule=schedule, planned_for=schedule.changed_at, last_job_id=ID)
    Effect.objects.create(pk=ID, key="a", token="t", status="unknown", job_id=ID, held_jobs=[ID + 3])
    Pause.objects.create(pk=ID, backend="default", queue_name="email", paused_by="Ada")
    addresses = [
        *MAIN_PAGES.values(),
        *map(page_of, jobs),
        *(f"{OVERVIEW}{model}/{ID}/change/" for model in ("worker", "schedule", "effect", "pause")),
        *(f"{LIST}{ID}/{page}/" for page in ("edit_and_requeue", "move", "stack", "history")),
        f"{LIST}{dependent.job_id}/change/",
        f"{LIST}?depends_on={ID + 1}",
    ]

    responses = [*map(admin.get, addresses), run_action(admin, "move", *jobs)]
    responses.append(run_page_action(admin, "run_again", jobs[-1]))

    assert [found for response in responses for found in re.findall(LOCALIZED_ID, text_of(response))] == []


def test_listed_id_is_a_link_and_is_found_by_the_search(admin):
    make_job(pk=ID)

    [shown] = re.findall(r'class="field-id"><a .*?>(.*?)</a>', text_of(admin.get(LIST)))

    assert shown_ids(admin.get(LIST, {"q": f"#{shown}"})) == [ID]


@pytest.mark.parametrize(
    ("name", "admin_class", "field"), [("Jobs", JobAdmin, "id"), ("Workers", WorkerAdmin, "process_id")]
)
def test_identifier_in_a_projects_columns_is_plain_and_sortable(admin, monkeypatch, name, admin_class, field):
    for option in ("list_display", "list_display_links", "sortable_by"):
        monkeypatch.setattr(admin_class, option, (field,))
    for number in (ID, ID + 1):
        make_job(pk=number)
        make_worker(f"web-{number}", process_id=number)

    pages = [text_of(admin.get(MAIN_PAGES[name], {"o": order})) for order in ("1", "-1")]

    ascending, descending = (re.findall(rf'class="field-{field}"><a .*?>(.*?)</a>', page) for page in pages)
    assert ascending == descending[::-1] == [str(ID), str(ID + 1)]
    assert f"sortable column-{field} sorted ascending" in pages[0]


def test_overlapping_counts_are_explained_where_they_are_shown(admin):
    first = make_job(lane="order:a")
    make_job("blocked", lane="order:a")
    make_job("blocked", lane="order:a", available_at=timezone.now() + timedelta(days=1))
    for _ in range(2):
        admin_tasks.notify_merchant.using(depends_on=[first.pk]).enqueue(7)

    blocked = admin.get(LIST, {"status": "blocked"})
    overview, tasks, groups = (text_of(admin.get(url)) for url in (OVERVIEW, f"{LIST}tasks/", f"{LIST}groups/"))

    assert len(shown_ids(blocked)) == 4 and "“Blocked” counts" in text_of(blocked)
    assert rows_of(groups, "pgqueue-groups")[1][1] == "3" and "“Waiting” counts" in groups
    assert numbers_of(overview)[2] == "Limited 1 2 waiting for dependencies"
    assert all("“Limited” counts" in page for page in (overview, text_of(blocked)))
    assert "1 limited" in tasks and "Jobs are “limited”" in tasks
    assert all("can lack the last minute" in page and "killed worker" in page for page in (overview, tasks))


def test_tasks_does_not_explain_limited_jobs_if_there_are_none(admin):
    make_job()

    assert "“limited”" not in text_of(admin.get(f"{LIST}tasks/")).lower()


@pytest.mark.parametrize(
    ("name", "query"),
    [("Jobs", "status=failed"), ("Schedules", "q=a"), ("Workers", "q=a"), ("Effects", "holding=1")],
)
def test_result_count_appears_only_after_a_search_or_filter(admin, name, query):
    assert "Show all" not in text_of(admin.get(MAIN_PAGES[name]))
    assert "Show all" in text_of(admin.get(f"{MAIN_PAGES[name]}?{query}"))
