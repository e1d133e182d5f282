"""System checks refuse what can't work, and doctor lists what behaves differently."""

import ast
import re
import tomllib

import celery
import pytest
from celery import bootsteps, signals
from django.core.checks import run_checks

from django_pgqueue.contrib.celery.checks import TESTED_VERSIONS, check_settings
from django_pgqueue.monitoring.doctor import examine
from tests.support.documents import ROOT

from .helpers import TASKS

BRIDGE = ROOT / "django_pgqueue" / "contrib" / "celery"


def test_a_working_project_has_no_messages():
    assert [message for message in run_checks() if message.id.startswith("django_pgqueue_celery")] == []


@pytest.mark.parametrize(
    ("changes", "code", "text"),
    [
        ({"broker_transport_options": {"backend": "dummy"}}, "E001", "TASKS['dummy']"),
        ({"broker_transport_options": {"schedules": "no"}}, "E001", "must be a bool"),
        ({"result_backend": "rpc://"}, "E002", "needs a message broker"),
        ({"task_protocol": 1}, "E003", "task_protocol"),
        ({"accept_content": ["json", "pickle"]}, "W002", "can run code"),
        ({"accept_content": ["application/x-python-serialize"]}, "W002", "can run code"),
        ({"task_routes": ([("a.*", {"queue": "feeds"})], print)}, "W003", "feeds"),
        ({"beat_schedule": {"fast": {"task": "mail.send", "schedule": 0.1}}}, "W004", "'fast' does not run"),
    ],
)
def test_settings_that_cannot_work_are_reported(app, changes, code, text):
    app.conf.update(changes)

    [message] = check_settings()

    assert message.id == f"django_pgqueue_celery.{code}" and text in message.msg


@pytest.mark.parametrize("path", ["nowhere.app", "tests.contrib.project.app"])
def test_the_app_setting_must_name_an_app(settings, path):
    settings.PGQUEUE_CELERY_APP = path

    [message] = check_settings()

    assert message.is_serious() and path in message.msg


def test_a_version_outside_the_range_of_the_extra_is_reported(monkeypatch):
    oldest, newest = TESTED_VERSIONS
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    monkeypatch.setattr(celery, "version_info", (newest[0], newest[1] + 1, 0))

    assert [message.id for message in check_settings()] == ["django_pgqueue_celery.W001"]
    assert extras["celery"] == [f"celery>={oldest[0]}.{oldest[1]},<{newest[0]}.{newest[1] + 1}"]


@pytest.mark.django_db
def test_doctor_lists_the_settings_and_tasks_that_behave_differently(app, monkeypatch):
    class Probe(bootsteps.StartStopStep):
        pass

    def on_ready(**kwargs):
        pass

    app.conf.update(worker_max_tasks_per_child=10, broker_transport_options={"priority_steps": [0, 5]})
    app.conf.beat_schedule = {"old": {"task": "removed", "schedule": 60}}
    monkeypatch.setitem(app.steps, "worker", {Probe, *app.steps["worker"]})
    signals.worker_ready.connect(on_ready)

    found = [problem.text for problem in examine("default") if problem.kind.startswith("django_pgqueue_celery")]
    signals.worker_ready.disconnect(on_ready)

    assert sorted(found) == [
        "Celery tasks with a higher priority run first, as on RabbitMQ. On Redis, 0 runs first.",
        f"Celery's signal worker_ready is never sent, but it has receivers in {__name__}.",
        f"For {TASKS}.limited: rate_limit applies to all workers together, not to each.",
        f"For {TASKS}.reject, {TASKS}.wait_at_barrier_acks_late: with acks_late, a task whose process dies runs again, "
        "up to five times.",
        "The beat entry 'old' does not run. No Celery task is registered as 'removed'.",
        "These Celery bootsteps are never started: Probe.",
        "These Celery settings have no effect: worker_max_tasks_per_child.",
    ]


def imported_names(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and not node.level:
            yield from ((node.module, alias.name) for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from ((alias.name, "") for alias in node.names)


def test_the_bridge_imports_only_documented_names_of_the_core():
    reference = "".join(page.read_text() for page in (ROOT / "docs" / "reference").glob("*.md"))
    public = {"django_pgqueue", *(f"django_pgqueue.{name}" for name in ("compat", "exceptions", "models", "signals"))}
    used = {
        (module, name)
        for path in BRIDGE.rglob("*.py")
        if path.parent.name != "migrations"
        for module, name in imported_names(path)
        if module.startswith("django_pgqueue") and not module.startswith("django_pgqueue.contrib")
    }

    assert len(used) > 10
    assert [each for each in used if each[0] not in public or not re.search(rf"[`.]{each[1]}\b", reference)] == []


def test_the_core_never_imports_celery_or_the_bridge():
    core = [path for path in BRIDGE.parent.parent.rglob("*.py") if BRIDGE.parent not in path.parents]

    assert [
        (path.name, module)
        for path in core
        if re.search("celery|billiard", path.read_text())
        for module, _ in imported_names(path)
        if module.partition(".")[0] in ("celery", "billiard") or "contrib.celery" in module
    ] == []
