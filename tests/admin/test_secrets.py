"""No page and no command for people shows a secret, whichever stored text contains it."""

import re
from base64 import b64encode
from datetime import timedelta
from html import unescape
from urllib.parse import quote_plus, urljoin, urlsplit

import pytest
from django.core.management import CommandError
from django.urls import get_resolver, resolve
from django.utils import timezone

from django_pgqueue.management.commands.pgqueue import Command
from django_pgqueue.models import Effect, Job, ScheduleProgress, Worker
from tests.support.admin.pages import LIST, run_action, shown_ids, text_of
from tests.support.app import admin_tasks
from tests.support.features.schedules import make_schedule
from tests.support.helpers import run_sql
from tests.support.jobs import make_attempt, make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

ROOT = "/admin/django_pgqueue/"
TASK = admin_tasks.log_in.module_path
SECRET, OLD_SECRET, METADATA_SECRET = "tiger+lily/9Q== Zm9vYmFy", "tigerolder", "tigerheader"
TEXT = f"no {SECRET} {quote_plus(SECRET)} {b64encode(SECRET.encode()).decode()} {METADATA_SECRET} {SECRET[:7]}"
LEAK = re.compile(r"tiger|Zm9vYmFy|dGlnZXI")


@pytest.fixture
def planted():
    """Put the secrets into every kind of stored text. Return the jobs by status."""
    long_ago = timezone.now() - timedelta(hours=2)
    columns = {
        "task_path": TASK,
        "args": [f"ann:{SECRET}", SECRET],
        "metadata": {"auth": METADATA_SECRET, "note": TEXT},
        "last_error": f"OSError: {OLD_SECRET} {TEXT}",
        "progress": {"done": 1, "total": 2, "message": TEXT},
        "history": [{"action": "edit_and_requeue", "details": {"args": [TEXT, OLD_SECRET], "kwargs": {}}}],
        "available_at": long_ago,
        "created_at": long_ago,
    }
    jobs = {
        "failed": make_job("failed", **columns, attempts=1, finished_at=timezone.now(), job_key=f"a {SECRET}"),
        "done": make_job("done", **columns, return_value={"echo": TEXT, SECRET: 1}),
        "running": make_job("running", **columns, lane=f"order:{SECRET}"),
        "blocked": make_job("blocked", **columns, lane=f"order:{SECRET}", job_key=f"b {SECRET}"),
        "held": make_job("held", **columns),
        "large": make_job("running", **columns, kwargs={"filler": [str(hash((each,))) for each in range(9_000)]}),
        "unknown": make_job(
            **columns | {"last_error": f"UnknownTask: {TEXT}", "available_at": timezone.now() + timedelta(minutes=5)}
        ),
    }
    make_attempt(jobs["failed"], message=TEXT, traceback=TEXT, log=TEXT, ended_at=timezone.now())
    for name, status, job_id in [
        ("a", "unknown", jobs["held"].pk),
        ("b", "happened", jobs["done"].pk),
        ("c", "unknown", 0),
    ]:
        held = [job_id] if name == "a" else []
        Effect.objects.create(
            key=f"{name}:{SECRET}", status=status, token=name, job_id=job_id, error=TEXT, result=[TEXT], held_jobs=held
        )
    schedule = make_schedule(task_path=TASK, args=columns["args"], keys={"metadata": columns["metadata"]})
    ScheduleProgress.objects.create(schedule=schedule, planned_for=schedule.changed_at, problem=TEXT)
    [(version,)] = run_sql("SELECT xmin::text FROM django_pgqueue_job WHERE id = %s", [jobs["blocked"].pk])
    refused = {jobs["blocked"].pk: {"row": version, "reason": TEXT}}
    Worker.objects.create(name="host", hostname="a", process_id=1, queues="*", concurrency=4, refused=refused)
    return jobs


def crawl(client, addresses):
    """Return the text of each page that can be reached from *addresses*, with at most one filter each."""
    pages, pending = {}, list(addresses)
    while pending:
        if (address := pending.pop()) not in pages:
            pages[address] = unescape(text_of(client.get(address, follow=True)))
            for link in re.findall(r'href="([^"#]+)"', pages[address]):
                target = urljoin(address, re.sub(r"[?&]_changelist_filters=.*", "", link))
                query = urlsplit(target).query
                if target.startswith(ROOT) and not re.search(r"&|^(task|o|since|queue|queue_name)=", query):
                    pending.append(target)
    return pages


def page_names(patterns):
    for pattern in patterns:
        yield from page_names(pattern.url_patterns) if hasattr(pattern, "url_patterns") else [pattern.name or ""]


@pytest.mark.system
def test_no_page_shows_a_secret(admin, planted, monkeypatch):
    monkeypatch.setattr(Job, "stack", lambda job: "sleep()")  # a stack has no values, and would wait for a worker
    answer = {"action": "answer_selected", "_selected_action": [0], "select_across": "1", "index": 0}
    responses = {
        "confirmation": run_action(admin, "requeue", planted["failed"], select_across="1"),
        "question": admin.post(f"{ROOT}effect/", answer),
    }
    admin.post(f"{ROOT}pause/add/", {"queue_name": "email"})

    pages = crawl(admin, [ROOT, *(f"{ROOT}effect/{effect.pk}/change/" for effect in Effect.objects.all())])
    visited = {resolve(urlsplit(address).path).url_name for address in pages}
    responses["answer"] = admin.post(f"{ROOT}effect/", answer | {"seen": "a c", "answer": "happened"}, follow=True)
    responses["edit"] = admin.post(
        f"{LIST}{planted['failed'].pk}/edit_and_requeue/",
        {"argument-user": "x", "argument-password": "********"},
        follow=True,
    )
    responses["recent actions"] = admin.get("/admin/")

    pages |= {name: text_of(response) for name, response in responses.items()}
    assert {address: found for address, page in pages.items() if (found := LEAK.findall(page))} == {}
    others = {name for name in page_names(get_resolver().url_patterns) if name.startswith("django_pgqueue")} - visited
    for name in others:  # none of them has content of its own
        assert re.search(
            r"_(add|delete|switch_on|switch_off|run_now|run_again|requeue\w*|\w*hold|cancel|discard|start_anyway|resume_task|reset_limit)$",
            name,
        )


def test_no_command_shows_a_secret(planted, pgqueue):
    failed, blocked = planted["failed"].pk, planted["blocked"].pk
    actions = ["requeue", "run-now", "run-again", "hold", "unhold", "start-anyway", "cancel", "discard"]
    calls = [
        ["limit", f"#{blocked}", "--max-running", "0", "--note", SECRET],
        ["limit"],
        ["limit", "--json"],
        *(["show", job.pk] for job in planted.values()),
        *([name] for name in ("list", "stats", "doctor", "schedules", "effects", "workers", "pause")),
        *([name, "--all", "--dry-run"] for name in actions),
        ["effects", *Effect.objects.values_list("pk", flat=True)],
        ["move", blocked, "--to-queue", "email"],
        ["edit", failed, "--kwargs", '{"password": 1}'],
        ["prune", "--older-than", "1d", "--dry-run"],
        ["enqueue", TASK, "--args", f'["ann", "{SECRET}"]'],
        ["resume", "email"],
        ["edit-waiting", blocked, "--kwargs", '{"password": 1}'],
        ["reschedule", blocked, "--to", "1h"],
        ["pause-task"],
        ["resume-task", TASK],
        ["prepare-staging", "--dry-run"],
    ]

    for call in calls:
        try:
            output = pgqueue(*call, code=None) + pgqueue.errors
        except CommandError as error:
            output = str(error)

        assert output and not LEAK.search(output), (call, output)
    [subparsers] = Command().create_parser("", "pgqueue")._subparsers._group_actions
    assert set(subparsers.choices) - {call[0] for call in calls} == {"run", "stack"}  # see tests/management/test_run.py
    assert SECRET in pgqueue("show", failed, "--json") and SECRET in pgqueue("effects", "--json")


@pytest.mark.parametrize("text", ["tiger", "Zm9vYmFy", OLD_SECRET, f"key:a {SECRET}", f"lane:order:{SECRET}"])
def test_no_search_confirms_a_secret(admin, planted, text):
    assert shown_ids(admin.get(LIST, {"q": text})) == []


def test_no_search_confirms_the_key_of_an_effect(admin, planted):
    for effect in Effect.objects.all():
        assert shown_ids(admin.get(f"{ROOT}effect/", {"q": effect.key})) == []
