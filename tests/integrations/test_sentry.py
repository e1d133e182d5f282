"""The real Sentry SDK, with a transport that writes events to a file instead of sending them."""

import pytest

from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import block_with

pytestmark = [pytest.mark.package, pytest.mark.django_db]

PAGE = "operations/alerts.md"
PROJECT = """
import os
from functools import partial
from pathlib import Path

import sentry_sdk
from sentry_sdk.transport import Transport


class Kept(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            errors = [error["type"] for error in event.get("exception", {}).get("values", [])]
            with Path("events").open("a") as file:
                print([event["level"], event["logger"], errors], file=file)


sentry_sdk.init = partial(sentry_sdk.init, dsn="https://key@sentry.invalid/1", transport=Kept)
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_pgqueue", "shop"]
SECRET_KEY = "sentry"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}}
USE_TZ = True
"""
SETTINGS = PROJECT + block_with(PAGE, "sentry_sdk.init").text
QUIET_FRAMEWORK = block_with(PAGE, "CRITICAL").text
TASKS = """
from django_pgqueue import task

@task(max_attempts=2, backoff=0)
def pay(number):
    raise LookupError(number)
"""
ENQUEUE = "import django; django.setup(); from shop.tasks import pay; pay.enqueue(1); pay.enqueue(2)"
EVENT = str(["error", "django_pgqueue", ["LookupError"]])


def test_documented_settings_give_one_event_per_dead_letter(tmp_path):
    assert events_of_two_dead_letters(SETTINGS + QUIET_FRAMEWORK, tmp_path) == [EVENT, EVENT]


def test_only_our_event_has_exception_with_default_logging(tmp_path):
    events = events_of_two_dead_letters(SETTINGS, tmp_path)

    assert [event for event in events if "LookupError" in event] == [EVENT, EVENT]


def events_of_two_dead_letters(settings, tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").touch()
    (tmp_path / "shop" / "tasks.py").write_text(TASKS)
    (tmp_path / "settings.py").write_text(settings)
    with new_database("sentry") as (name, server):
        variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(tmp_path)}
        project = Project(tmp_path, {**server, **variables}, programs_with("sentry-sdk"))
        project.run("python", "-m", "django", "migrate", "-v0")
        project.run("python", "-c", ENQUEUE)
        project.run("python", "-m", "django", "runworker", "--burst")
    return (tmp_path / "events").read_text().splitlines()
