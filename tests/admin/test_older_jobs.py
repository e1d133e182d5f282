"""A search of older jobs stops in time and can be continued. A task's jobs need none."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.db.models import Count

from django_pgqueue.admin import JobAdmin, changelist, job_search
from django_pgqueue.models import Job
from django_pgqueue.models.finding import table
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, messages_of, run_action, shown_ids, text_of
from tests.support.app.tasks import nothing
from tests.support.jobs import NOON, make_attempt, make_job, make_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

both_searches = pytest.mark.parametrize("query", ["?q=needle", "?queue=slow"])


@pytest.fixture
def matches(monkeypatch):
    """Two matches in each of three slices, newest first. Every search runs out of time after one slice."""
    monkeypatch.setattr(table, "SLICE_ROWS", 3)
    monkeypatch.setattr(job_search, "SEARCH_SECONDS", 0.0)
    ids = [make_job("held", created_at=NOON + timedelta(days=day)).pk for day in range(9)][::-1]
    del ids[1::3]
    Job.objects.filter(pk__in=ids).update(args=["needle"], queue_name="slow")
    return ids


def next_query(response):
    links = re.findall(r'<a href="([^"]*)">(?:Search all jobs|Continue with older jobs)', text_of(response))
    return unescape(links[0]) if links else None


@both_searches
def test_continuing_shows_each_match_once_and_says_how_far_it_got(admin, matches, query):
    pages = [admin.get(LIST + query)]
    while link := next_query(pages[-1]):
        pages.append(admin.get(LIST + link))

    assert [shown_ids(page) for page in pages[1:]] == [matches[:2], matches[2:4], matches[4:]]
    assert re.search(r"created after <time[^>]*>March 6.*back to <time[^>]*>March 3", text_of(pages[2]), re.DOTALL)
    assert "reached the oldest job" in text_of(pages[3])
    assert shown_ids(admin.get(f"{LIST}{query}&everywhere=1")) == matches


def test_paging_keeps_the_position_but_another_filter_or_search_does_not(admin, matches, monkeypatch):
    monkeypatch.setattr(JobAdmin, "list_per_page", 1)

    page = unescape(text_of(admin.get(f"{LIST}?q=needle&older={matches[2]}")))

    [second_page] = re.findall(r'href="(\?[^"]*p=2[^"]*)"', page)
    assert shown_ids(admin.get(LIST + second_page)) == [matches[3]]
    assert 'href="?q=needle&status=held"' in page and 'name="older"' not in page


@pytest.mark.parametrize("value", ["", "-1", "9" * 19])
def test_a_position_that_is_no_id_starts_at_the_newest_job(admin, matches, value):
    assert shown_ids(admin.get(f"{LIST}?q=needle&older={value}")) == matches[:2]


@both_searches
def test_selected_jobs_are_changed_even_if_a_second_search_would_not_reach_them(admin, matches, query):
    run_action(admin, "unhold", Job(pk=matches[-1]), query=f"{query}&older=all")

    assert Job.objects.get(status="pending").pk == matches[-1]


@both_searches
def test_an_action_on_all_matches_counts_and_changes_those_of_any_age(admin, matches, query):
    page = run_action(admin, "unhold", Job(pk=0), query=f"{query}&older={matches[2]}", select_across="1")
    submit_form(page)

    assert "6 jobs will be changed" in text_of(page) and "of any age" in text_of(page)
    assert {job.pk for job in Job.objects.filter(status="pending")} == set(matches)


@pytest.mark.parametrize(("query", "data"), [("?q=needle", {"confirmed": "yes"}), ("?queue=slow", {})])
def test_an_action_whose_search_runs_out_of_time_changes_nothing(admin, matches, monkeypatch, query, data):
    monkeypatch.setattr(job_search, "ACTION_SEARCH_SECONDS", 0.0)
    Job.objects.update(status="done", finished_at=NOON)

    page = run_action(admin, "run_again", Job(pk=0), query=f"{query}&older=all", select_across="1", **data)

    assert "takes too long" in messages_of(page)[0][1] and Job.objects.count() == 9
    assert "6 jobs will be" in text_of(run_action(admin, "run_again", Job(pk=0), query=query, select_across="1"))


@pytest.mark.parametrize(("more", "listed"), [("", 3), ("&everywhere=1", 6)])
def test_a_projects_action_gets_its_selection_and_can_read_the_list(admin, matches, monkeypatch, more, listed):
    seen = []

    def export(self, request, queryset):
        seen.extend([queryset.get().pk, self.get_changelist_instance(request).queryset.count()])

    monkeypatch.setattr(JobAdmin, "actions", [*JobAdmin.actions, export])

    run_action(admin, "export", Job(pk=matches[-1]), query=f"?q=needle{more}")

    assert seen == [matches[-1], listed]


@pytest.mark.parametrize("query", ["?status=failed", "?q=needle&o=4"])
def test_a_subclass_can_list_distinct_jobs(admin, monkeypatch, query):
    original = JobAdmin.get_queryset
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda *arguments: original(*arguments).distinct())
    job = make_job("failed", args=["needle"])

    assert shown_ids(admin.get(LIST + query)) == [job.pk]


def test_a_subclass_with_a_join_lists_and_passes_on_each_job_once(admin, monkeypatch):
    job, seen, original = make_job("failed"), [], JobAdmin.get_queryset
    for version in (1, 2, 3):
        make_attempt(job, version)

    def export(model_admin, request, queryset):
        seen.extend((each.pk, each.failures) for each in queryset)

    monkeypatch.setattr(JobAdmin, "actions", [export])
    monkeypatch.setattr(
        JobAdmin, "get_queryset", lambda *arguments: original(*arguments).annotate(failures=Count("failed_attempts"))
    )

    run_action(admin, "export", job)

    assert seen == [(job.pk, 3)] and shown_ids(admin.get(LIST)) == [job.pk]


@pytest.mark.parametrize(("query", "matching"), [("?queue=slow", "3+"), ("?queue=slow&everywhere=1", "6")])
def test_a_confirmation_does_not_read_old_done_jobs_only_to_count_them(admin, matches, query, matching):
    Job.objects.exclude(pk=matches[-1]).update(status="done", finished_at=NOON)

    page = run_action(admin, "unhold", Job(pk=0), query=query, select_across="1")

    assert (str(page.context["matching"]), str(page.context["changing"])) == (matching, "1")


def test_a_tasks_name_also_finds_its_former_module_and_that_job_key(admin, monkeypatch):
    monkeypatch.setattr(table, "SLICE_ROWS", 2)
    old = [make_job("done", task_path=path) for path in (nothing.module_path, "moved.nothing")]
    old.append(make_job("failed", task_path="shop.other", job_key="nothing"))
    make_jobs(3, "done")
    recent = make_job("done", job_key="nothing")

    assert shown_ids(admin.get(f"{LIST}?q=nothing")) == [job.pk for job in (recent, *old[::-1])]


def test_a_continued_page_that_is_full_can_be_continued_too(admin, matches, monkeypatch):
    monkeypatch.setattr(changelist.CappedPaginator, "limit", 1)

    page = admin.get(f"{LIST}?q=needle&older={matches[2]}")

    assert "leaves out" in text_of(page) and "covers those of any age" in text_of(page)
    assert shown_ids(page) + shown_ids(admin.get(LIST + next_query(page))) == matches[2:4]


def test_a_subclass_can_add_matches_to_a_search(admin, monkeypatch):
    def widened(self, request, queryset, term, search=JobAdmin.get_search_results):
        return search(self, request, queryset, term)[0] | queryset.filter(queue_name=term), False

    monkeypatch.setattr(JobAdmin, "get_search_results", widened)
    first, second, _ = make_job(args=["slow"]), make_job(queue_name="slow"), make_job()

    assert shown_ids(admin.get(f"{LIST}?q=slow")) == [second.pk, first.pk]
