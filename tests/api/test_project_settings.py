"""Common project setups: a read replica, a backend that isn't installed, and SQLite for development."""

import pytest
from django.db import connection

from django_pgqueue import models
from django_pgqueue.models import Job, Schedule
from django_pgqueue.problems import find_problems
from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import add
from tests.support.features.schedules import make_schedule
from tests.support.helpers import backend, database_alias
from tests.support.jobs import enqueue
from tests.support.projects.project import Project
from tests.support.repository.documents import ROOT


class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"


def test_objects_read_from_replica_write_to_primary(transactional_db, settings, monkeypatch):
    enqueue()
    make_schedule()
    settings.DATABASE_ROUTERS = [ReplicaRouter()]
    monkeypatch.setattr(models.jobs, "request_stack", lambda connection, job_id: connection.alias)

    with database_alias("replica", options="-c default_transaction_read_only=on"):
        assert Job.objects.get().stack() == connection.alias
        assert Job.objects.get().cancel()
        assert Schedule.objects.get().run_now().is_new
        Schedule.objects.get().switch(on=False)
        assert not Schedule.objects.get().is_enabled
    settings.DATABASE_ROUTERS = []


@pytest.mark.system
@pytest.mark.parametrize(
    "backends",
    [
        {"default": backend("default"), "broken": {"BACKEND": "not_installed.Backend"}},
        {"broken": {"BACKEND": "not_installed.Backend", "OPTIONS": None}, "default": backend("default")},
        {"default": backend("default"), "broken": backend("reports", MISSPELT=1)},
    ],
)
def test_broken_backend_does_not_affect_others(db, settings, admin, backends):
    settings.TASKS = backends
    add.enqueue(1, 2)

    assert Job.objects.get().hold() and Job.objects.unhold()
    assert [result.return_value for result in run_jobs()] == [3]
    assert [queue.queue_name for queue in Job.objects.stats().queues][:1] == ["default"]
    assert [problem.kind for problem in find_problems()] == ["no_worker"]
    for page in ("", "job/", "pause/", "pause/add/", "schedule/", "schedule/add/"):
        assert admin.get(f"/admin/django_pgqueue/{page}").status_code == 200


SQLITE_SETTINGS = """
from tests.settings import *
ALLOWED_HOSTS = ["*"]
LANGUAGE_CODE = "en"
TASKS = {"default": TASKS["immediate"]}
"""
ON_SQLITE = """
import django, io, pytest
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from django_pgqueue import consume_once, once
from django_pgqueue.models import Changed, Job
from django_pgqueue.problems import find_problems

call_command("check", databases=["default"], fail_level="WARNING", stdout=io.StringIO())
call_command("migrate", verbosity=0)
client = Client()
assert client.get("/admin/django_pgqueue/job/").status_code == 302
client.force_login(User.objects.create_superuser("anna"))
for page in ("", "job/", "job/1/change/", "worker/", "pause/", "pause/add/", "effect/", "schedule/", "schedule/add/"):
    assert b"need PostgreSQL" in client.get(f"/admin/django_pgqueue/{page}").content, page
for call in (lambda: once("key", int), consume_once("id")(int), Job.objects.stats, find_problems):
    with pytest.raises(django.db.NotSupportedError, match=r"needs PostgreSQL.*ENGINE"):
        call()
for filters in ({}, {"status": "failed"}, {"task_path": "shop.a", "job_key": "a"}, {"pk__range": (1, 3)}):
    assert Job.objects.filter(**filters).cancel() == Job.objects.filter(**filters).requeue() == Changed(0, 0, 0)
call_command("migrate", "django_pgqueue", "zero", verbosity=0)
print([name for name in django.db.connection.introspection.table_names() if "pgqueue" in name])
"""


@pytest.mark.system
def test_sqlite_works_or_reports_that_postgresql_is_required(tmp_path):
    (tmp_path / "development.py").write_text(SQLITE_SETTINGS)
    environment = {
        "DATABASE_URL": "sqlite://:memory:",
        "DJANGO_SETTINGS_MODULE": "development",
        "PYTHONPATH": str(ROOT),
    }

    assert Project(tmp_path, environment).run("python", "-c", ON_SQLITE) == "[]\n"
