"""The links from a job's page to its workers, and to the effect that has stopped it."""

import re

import pytest
from django.contrib import admin as django_admin
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.urls import path

from django_pgqueue import once
from django_pgqueue.admin import EffectAdmin, WorkerAdmin, register_all
from django_pgqueue.models import Effect, Job, Worker
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import OVERVIEW, facts_of, page_of, rows_of, text_of
from tests.support.features.effects import Gateway, run_attempt, run_next_attempt
from tests.support.features.monitoring import make_worker
from tests.support.helpers import second_connection, sql
from tests.support.jobs import make_attempt, make_job

NAME = "web-1:7064:b4b191d5"
OWNER = f"{NAME}:7177:19a9bb6f/1"

pytestmark = [pytest.mark.system, pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def worker_links(page):
    return [int(pk) for pk in re.findall(r'/worker/(\d+)/change/"', page)]


def outcome_links(page):
    return re.findall(r'href="([^"]*)">Record the outcome…', page)


def held_job():
    job = make_job("held", claimed_by=OWNER)
    return job, Effect.objects.create(key="charge", token="t", status="unknown", job_id=job.pk, held_jobs=[job.pk])


@pytest.mark.parametrize("permission", ["view_worker", "drain_worker"])
def test_summary_details_and_each_attempt_link_to_their_worker(make_staff, permission):
    current, earlier = make_worker(NAME), make_worker("web-2:1:a")
    job = make_job("running", claimed_by=OWNER, attempts=3)
    make_attempt(job, 1, worker="gone:1:a:2:b/1")
    make_attempt(job, 2, worker="web-2:1:a:2:b/1")

    page = text_of(make_staff("view_job", permission).get(page_of(job)))

    assert worker_links(page) == [current.pk, current.pk, current.pk, earlier.pk]
    assert facts_of(page, "details")["Worker"] == NAME
    assert [row[3] for row in rows_of(page, "pgqueue-attempts")[1:] if row[1:]] == [NAME, "web-2:1:a", "gone:1:a"]
    assert f'title="{OWNER}"' in page


@pytest.mark.parametrize(
    ("owner", "shown"),
    [(OWNER, NAME), ("laptop:7:foreground", "laptop:7:foreground"), ('"><i>:1:a', '"><i>'), (None, None)],
)
def test_a_worker_without_a_row_is_named_but_not_linked(admin, owner, shown):
    page = text_of(admin.get(page_of(make_job("done", claimed_by=owner))))

    assert (facts_of(page, "details").get("Worker"), worker_links(page)) == (shown, [])
    assert "<i>" not in page


def test_a_user_who_may_only_view_jobs_gets_neither_link_nor_button(viewer):
    make_worker(NAME)

    with CaptureQueriesContext(connection) as queries:
        page = text_of(viewer.get(page_of(held_job()[0])))

    assert (facts_of(page, "details")["Worker"], worker_links(page), outcome_links(page)) == (NAME, [], [])
    assert not any("django_pgqueue_worker" in query["sql"] for query in queries)


@pytest.mark.parametrize(
    ("method", "override"),
    [
        ("get_queryset", lambda self, request: self.model.objects.none()),
        ("has_view_permission", lambda self, request, obj=None: obj is None),
        ("has_view_permission", lambda self, request, obj=None: obj is None or obj.tenant),
    ],
)
def test_nothing_links_to_what_a_subclass_hides(admin, monkeypatch, method, override):
    make_worker(NAME)
    monkeypatch.setattr(WorkerAdmin, method, override)
    monkeypatch.setattr(EffectAdmin, method.replace("view", "change"), override)

    page = text_of(admin.get(page_of(held_job()[0])))

    assert (worker_links(page), outcome_links(page)) == ([], [])


@pytest.mark.parametrize("is_registered", [True, False])
def test_links_depend_on_the_site_that_shows_the_job(admin, settings, is_registered):
    register_all(site := django_admin.AdminSite("other"))
    if not is_registered:
        site.unregister([Worker, Effect])
    settings.ROOT_URLCONF = (path("admin/", django_admin.site.urls), path("other/", site.urls))
    make_worker(NAME)

    page = text_of(admin.get(f"/other/django_pgqueue/job/{held_job()[0].pk}/change/"))

    assert len(worker_links(page)) == len(outcome_links(page)) == is_registered
    assert not is_registered or '"/admin/' not in page


def test_query_count_is_independent_of_the_workers(admin):
    job, counts = make_job("failed"), []
    for number in range(4):
        make_attempt(job, number, worker=f"{make_worker(f'web-{number}').name}:1:a")
        with CaptureQueriesContext(connection) as queries:
            page = text_of(admin.get(page_of(job)))
        counts.append(len(queries))

    assert len(worker_links(page)) == 4 and counts[1] == counts[3]


@pytest.mark.django_db(transaction=True)
def test_the_page_loads_while_the_worker_table_is_locked(admin):
    make_worker(NAME)
    job = make_job("done", claimed_by=OWNER)

    with second_connection() as other:
        sql(other, "BEGIN; LOCK TABLE django_pgqueue_worker")
        page = text_of(admin.get(page_of(job)))

    assert (facts_of(page, "details")["Worker"], worker_links(page)) == (NAME, [])


def test_a_job_that_is_held_for_an_effect_has_a_button_for_its_outcome(make_staff):
    client = make_staff("view_job", "answer_effect")
    job, effect = held_job()
    Effect.objects.create(key="confirmed", token="t", status="happened")

    [url] = outcome_links(text_of(client.get(page_of(job))))

    assert url == f"{OVERVIEW}effect/{effect.pk}/change/" and "Did the effect happen?" in text_of(client.get(url))
    assert outcome_links(text_of(client.get(page_of(make_job("held"))))) == []
    assert outcome_links(text_of(make_staff("view_job", "view_effect").get(page_of(job)))) == []


@pytest.mark.django_db(transaction=True)
class TestAJobThatHasFailedForAnEffect:
    def fail_for(self, key, gateway):
        job_id, _ = run_attempt(lambda: once(key, gateway.charge, unknown="fail"))
        if Job.objects.get(pk=job_id).status == "pending":
            run_next_attempt(job_id)
        return Job.objects.get(pk=job_id, status="failed")

    def links(self, client, job):
        return outcome_links(text_of(client.get(page_of(job))))

    @pytest.mark.parametrize("key", ["charge", "O'Brien", 'a\' happened "ü" \\ \t'])
    def test_has_a_button_until_the_outcome_is_recorded(self, admin, key):
        gateway = Gateway(TimeoutError("no answer"))
        job = self.fail_for(key, gateway)

        [url] = self.links(admin, job)
        submit_form(admin.get(url), answer="happened", result="102")
        assert self.links(admin, job) == []
        job.requeue()

        assert (run_next_attempt(job.pk).result, gateway.calls) == ("102", 1)

    def test_has_a_button_if_another_job_began_the_effect(self, admin):
        self.fail_for("charge", Gateway(TimeoutError()))
        self.fail_for("charge again", Gateway(TimeoutError()))

        job = self.fail_for("charge", Gateway())

        assert self.links(admin, job) == [f"{OVERVIEW}effect/{Effect.objects.get(key='charge').pk}/change/"]

    def test_has_a_button_if_the_result_is_missing(self, admin):
        Effect.objects.create(key="charge", token="t", status="unstored")

        job = self.fail_for("charge", Gateway())

        assert self.links(admin, job) == [f"{OVERVIEW}effect/{Effect.objects.get().pk}/change/"]

    def test_has_a_button_only_while_it_is_failed_with_that_error(self, admin):
        job = self.fail_for("charge", Gateway(TimeoutError()))
        errors = [None, "charge", *(f"The effect '{key}' happened." for key in ("\\x", "\\x00", "\\ud800", "a\nb"))]
        others = [make_job("failed", last_error=error) for error in errors]
        others.append(make_job("done", last_error=job.last_error))

        assert [each for each in (job, *others) if self.links(admin, each)] == [job]
