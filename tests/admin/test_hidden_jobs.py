"""No page quotes a job that a subclass hides from the user."""

import re
from datetime import timedelta
from html import unescape
from urllib.parse import urljoin, urlsplit

import pytest
from django.shortcuts import get_object_or_404
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Job
from django_pgqueue.overrides import list_overrides, override_limit
from tests.support.admin.pages import LIST, OVERVIEW, page_of, text_of
from tests.support.app import admin_tasks
from tests.support.features.monitoring import make_worker
from tests.support.helpers import run_sql
from tests.support.jobs import make_attempt, make_job

pytestmark = [pytest.mark.system, pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

HIDDEN = {"queue_name": "slow", "task_path": admin_tasks.book.module_path}


def make_hidden_jobs():
    """Create jobs in the queue "slow", each of whose texts starts with "private-". Return a job that links to two."""
    now, worker = timezone.now(), make_worker()
    make_job("done", args=["private-argument"], return_value="private-result", **HIDDEN)
    make_job("running", args=["private-running"], claimed_by="web-1:1:token/1", **HIDDEN)
    make_job("blocked", args=["private-blocked"], lane="order:private-group", **HIDDEN)
    make_job(last_error="UnknownTask: private-import", available_at=now + timedelta(minutes=5), **HIDDEN)
    Job.objects.update(created_at=now - timedelta(hours=1))

    dependency = admin_tasks.book.using(queue_name="slow").enqueue("private-dependency", 1)
    visible = admin_tasks.notify_merchant.using(depends_on=[dependency]).enqueue(7)
    admin_tasks.book.using(queue_name="slow", depends_on=[visible]).enqueue("private-dependent", 1)
    Job.objects.filter(pk=dependency.job_id).update(
        status="failed", attempts=1, finished_at=now, last_error="private-error"
    )
    make_attempt(Job(pk=dependency.job_id), message="private-message", traceback="private-traceback", ended_at=now)

    refused = make_job(**HIDDEN)
    [(version,)] = run_sql("SELECT xmin::text FROM django_pgqueue_job WHERE id = %s", [refused.pk])
    worker.refused = {refused.pk: {"row": version, "reason": "private-row"}}
    worker.save()
    return Job.objects.get(pk=visible.job_id)


def follow_links(client, *addresses):
    """Return the text of every page that *addresses* lead to, except for the combinations of a list's filters."""
    pages, waiting = {}, list(addresses)
    while waiting:
        if (address := waiting.pop()) in pages:
            continue
        pages[address] = client.get(address, follow=True).content.decode()
        for link in re.findall(r'href="([^"#]+)', pages[address]):
            url = urlsplit(urljoin(address, unescape(link)))
            if url.path.startswith(OVERVIEW):
                waiting.append(url.path if "?" in address or "_changelist_filters" in url.query else url.geturl())
    return pages


def private_texts(*pages):
    return set(re.findall(r"private-([a-z]+)", "".join(pages)))


def test_no_link_leads_to_the_arguments_result_or_error_of_a_hidden_job(admin, monkeypatch):
    visible = make_hidden_jobs()
    job_pages = [page_of(job) for job in Job.objects.all()]
    unrestricted = {address: text_of(admin.get(address)) for address in (OVERVIEW, f"{LIST}groups/", *job_pages)}
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda self, request: Job.objects.exclude(queue_name="slow"))

    pages = follow_links(admin, OVERVIEW, *job_pages)

    assert {f"{LIST}dead-letters/", f"{LIST}tasks/", f"{LIST}groups/"} <= pages.keys()
    assert {"argument", "result", "error", "traceback", "group"} <= private_texts(*unrestricted.values())
    assert private_texts(unrestricted[OVERVIEW]) == {"message", "import", "row"}
    assert private_texts(unrestricted[page_of(visible)]) == {"dependency", "dependent"}
    assert {address: found for address, text in pages.items() if (found := private_texts(text))} == {}


@pytest.mark.parametrize("language", ["en", "de"])
def test_other_pages_respect_the_permission_for_one_job(admin, monkeypatch, settings, language):
    settings.LANGUAGE_CODE = language
    visible = make_hidden_jobs()
    monkeypatch.setattr(JobAdmin, "has_view_permission", lambda self, request, obj=None: obj in (None, visible))

    pages = [text_of(admin.get(address)) for address in (OVERVIEW, f"{LIST}dead-letters/", page_of(visible))]

    assert private_texts(*pages) == set()
    assert "OSError" in pages[1]


@pytest.mark.parametrize(
    ("fail", "is_logged"),
    [
        (lambda: {}["tenant"], True),
        (lambda: run_sql("SELECT 1 / 0"), True),
        (lambda: get_object_or_404(Job, pk=0), False),
    ],
    ids=["bug", "query", "refusal"],
)
def test_a_permission_hook_that_raises_hides_only_that_job(admin, monkeypatch, caplog, fail, is_logged):
    make_attempt(make_job("failed", task_path="shop.before"), message="shown before")
    visible = make_hidden_jobs()
    make_attempt(make_job("failed", task_path="shop.after"), message="shown after")
    monkeypatch.setattr(
        JobAdmin, "has_view_permission", lambda self, request, obj=None: not obj or obj.queue_name != "slow" or fail()
    )

    pages = [text_of(admin.get(address)) for address in (OVERVIEW, f"{LIST}dead-letters/", page_of(visible))]

    assert private_texts(*pages) == set()
    assert "shown before" in pages[1] and "shown after" in pages[1]
    assert ("permission hook raised" in caplog.text) == is_logged


@pytest.mark.parametrize("spelling", ["#{}", " lane:#0{}", "lane:lane:#{}"])
@pytest.mark.parametrize("method", ["get_queryset", "has_view_permission"])
def test_overrides_do_not_resolve_a_hidden_job(admin, monkeypatch, method, spelling):
    hidden = make_job("blocked", lane="limit:private-key", lane_limit=2)
    data = {"group": spelling.format(hidden.pk), "max_running": 0}
    hooks = {
        "get_queryset": lambda *_: Job.objects.none(),
        "has_view_permission": lambda self, request, obj=None: not obj,
    }
    monkeypatch.setattr(JobAdmin, method, hooks[method])
    override_limit(hidden.lane, max_running=1)

    pages = [text_of(send(f"{LIST}groups/override/", data)) for send in (admin.get, admin.post)]
    admin.post(f"{LIST}groups/reset/", data)

    assert private_texts(*pages) == set()
    assert [each.limits.max_running for each in list_overrides()] == [1]
