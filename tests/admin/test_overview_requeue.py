"""The overview's button that requeues the dead letters of a failing task."""

import re
from html import unescape

import pytest
from django.contrib.admin import ModelAdmin
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Job
from tests.support.admin.pages import LIST, OVERVIEW, shown_ids, text_of
from tests.support.jobs import make_attempt, make_job

pytestmark = [pytest.mark.system, pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def fail(status="failed", task="send_receipt", **columns):
    job = make_job(status, task_path=f"shop.tasks.{task}", attempts=3)
    make_attempt(job, ended_at=timezone.now(), **columns)
    return job.pk


def problems_of(client):
    [problems] = re.findall(r'<ol class="pgqueue-problems">.*?</ol>', text_of(client.get(OVERVIEW)), re.S)
    return re.findall(r"<li.*?</li>", unescape(problems), re.S)


def fields_of(markup):
    return dict(re.findall(r'name="(\w+)" value="(.*?)"', markup))


@pytest.mark.parametrize("fingerprints", ["aa", "ab"])
def test_button_asks_and_then_requeues_the_jobs_that_the_link_lists(make_staff, fingerprints):
    wanted = {fail(fingerprint=fingerprint) for fingerprint in fingerprints}
    fail(task="other", fingerprint="a")
    fail(error_class="builtins.KeyError", fingerprint="k")
    client = make_staff("view_job", "requeue_job")
    [problem] = [each for each in problems_of(client) if "send_receipt" in each and "OSError" in each]
    action, link = re.findall(r'(?:action|href)="(.*?)"', problem)

    confirmation = text_of(client.post(action, fields_of(problem)))
    listed = shown_ids(client.get(link))
    client.post(action, fields_of(confirmation))

    assert "pgqueue requeue" in problem and "2 jobs will be changed." in confirmation
    assert set(Job.objects.filter(status="pending").values_list("pk", flat=True)) == set(listed) == wanted


def test_viewer_has_only_the_command_and_the_link(viewer):
    fail()

    problems = "".join(problems_of(viewer))

    assert "pgqueue requeue" in problems and ">Show<" in problems and "<form" not in problems


def test_subclass_without_the_action_has_no_button(admin, monkeypatch):
    monkeypatch.setattr(JobAdmin, "actions", ("discard",))
    fail()

    assert "<form" not in "".join(problems_of(admin))


@pytest.mark.parametrize("page", [OVERVIEW, f"{LIST}?status=failed", f"{LIST}dead-letters/"])
def test_no_page_offers_a_bulk_action_that_get_actions_removes(admin, monkeypatch, page):
    def get_actions(self, request, action_location=None):
        return {name: action for name, action in ModelAdmin.get_actions(self, request).items() if name != "requeue"}

    fail()
    button = re.compile("<button[^>]*>Requeue")
    assert button.search(text_of(admin.get(page)))

    monkeypatch.setattr(JobAdmin, "get_actions", get_actions)

    assert not button.search(text_of(admin.get(page)))


@pytest.mark.parametrize("page", [OVERVIEW, f"{LIST}?status=failed", f"{LIST}dead-letters/"])
def test_every_page_offers_an_action_that_only_the_list_of_failed_jobs_has(admin, monkeypatch, page):
    def get_actions(self, request, action_location=None):
        return ModelAdmin.get_actions(self, request) if request.GET.get("status") == "failed" else {}

    fail()
    monkeypatch.setattr(JobAdmin, "get_actions", get_actions)

    assert re.search("<button[^>]*>Requeue", text_of(admin.get(page)))


@pytest.mark.parametrize("nothing", [{}, None])
def test_a_job_keeps_its_buttons_when_bulk_actions_are_turned_off(admin, monkeypatch, nothing):
    job_id = fail()

    monkeypatch.setattr(JobAdmin, "get_actions", lambda self, request, action_location=None: nothing)

    assert re.search("<button[^>]*>Requeue", text_of(admin.get(f"{LIST}{job_id}/change/")))
    assert admin.get(f"{LIST}dead-letters/").status_code == admin.get(OVERVIEW).status_code == 200


def test_other_problems_have_no_button(admin):
    make_job("failed")
    fail("pending", attempt=3)

    problems = "".join(problems_of(admin))

    assert "will be retried automatically" in problems and "failed permanently" in problems
    assert "<form" not in problems
