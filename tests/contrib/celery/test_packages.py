"""Real packages that extend Celery, in one project with one worker. The project is in packages_site/."""

import json
import shutil

import pytest
from django.core.management import CommandError, call_command

from tests.benchmarks.redis_server import private_redis
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import ROOT

PACKAGES = ("django-tenants", "tenant-schemas-celery", "django-celery-beat", "celery-once", "celery-singleton")


def test_the_import_needs_django_celery_beat():
    from django_pgqueue.contrib.celery.management.commands.pgqueue_import_beat import Command

    with pytest.raises(CommandError, match="Keep django_celery_beat in INSTALLED_APPS"):
        call_command(Command())


@pytest.mark.package
@pytest.mark.django_db
def test_tenants_periodic_tasks_and_locks(tmp_path):
    site = shutil.copytree(ROOT / "tests" / "contrib" / "celery" / "packages_site", tmp_path / "site")
    shutil.copytree(ROOT / "tests" / "integrations" / "tenant_site" / "customers", site / "customers")
    with new_database("celery") as (name, server), private_redis(tmp_path) as port:
        variables = {
            "DATABASE_NAME": name,
            "DJANGO_SETTINGS_MODULE": "settings",
            "REDIS_URL": f"redis://127.0.0.1:{port}",
        }
        output = Project(site, server | variables, programs_with(*PACKAGES)).run("python", "scenario.py")
    seen = json.loads(output.splitlines()[-1])

    # tenant-schemas-celery
    assert seen["record"] == [f"{note} in blue" for note in ("enabled", "next", "outside", "retried")]
    assert "in the public schema" in seen["doctor"]["W009"]
    assert seen["in_views"] == ["found"]

    # django-celery-beat
    lines, count = seen["first"]
    assert seen["doctor"]["W008"].endswith("don't run: broken, cron, ends, interval, once, removed.")
    assert (seen["dry"][0][-1], seen["dry"][1]) == ("Would import 2, skipped 1, cannot import 4.", 0)
    assert (lines[-1], count) == ("Imported 2, skipped 1, cannot import 4.", 2)
    assert (seen["again"][0][-1], seen["again"][1]) == ("Imported 0, skipped 3, cannot import 4.", 2)
    assert [line.split("'")[1] for line in lines if line.startswith("Cannot")] == ["broken", "ends", "once", "removed"]
    assert seen["rows"] == [
        ["cron", "0 9 1-7 * +1", None, "Asia/Tokyo", "default", 0, False],
        ["interval", "", 100 * 86_400, "UTC", "email", 4, True],
    ]
    assert (seen["add"], seen["mail.send"][0]) == ([3], ["email", 4, "a"])
    assert seen["ticks"] == [["disabled", "cancelled"], ["enabled", "done"]]
    assert "'disabled' is disabled" in seen["doctor"]["I005"]

    # celery-singleton: the call that was rolled back has run and released its lock
    assert seen["rebuild"] == ["rebuilt"] * 2
    assert "W010" not in seen["doctor"]


LOCKS = """
import celery, celery_once, celery_singleton, django, json
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["django_pgqueue", "django_pgqueue.contrib.celery"],
    PGQUEUE_CELERY_APP="__main__.app",
    TASKS={"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}},
)
app = celery.Celery(broker="pgqueue://")
django.setup()
from django_pgqueue.contrib.celery.doctor import list_differences

@app.task(base=celery_once.QueueOnce, name="once")
def once(): pass

@app.task(base=celery_singleton.Singleton, name="single")
def single(): pass

def findings(**changes):
    app.conf.update(changes)
    return [f"{each.msg} {each.hint}" for each in list_differences() if each.id.endswith("E008")]

def once_with(backend, url):
    return {"backend": f"celery_once.backends.{backend}", "settings": {"url": url, "location": "locks"}}

print(json.dumps({
    "unconfigured": findings(),
    "broker": findings(ONCE=once_with("Redis", "pgqueue://")),
    "redis": findings(ONCE=once_with("Redis", "redis://"), singleton_backend_url="redis://"),
    "unused": findings(ONCE=once_with("File", "pgqueue://"), singleton_backend_url=None, singleton_backend_class=str),
}))
"""


@pytest.mark.package
def test_doctor_names_the_settings_with_which_locks_would_use_the_brokers_url(tmp_path):
    (tmp_path / "locks.py").write_text(LOCKS)

    output = Project(tmp_path, {}, programs_with(*PACKAGES)).run("python", "locks.py")

    seen = json.loads(output.splitlines()[-1])
    once, single = seen["broker"]
    assert "ONCE['settings']['url']" in once and "singleton_backend_url" in single
    assert seen["unconfigured"] == [single]
    assert seen["redis"] == seen["unused"] == []
