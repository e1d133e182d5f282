"""Projects whose database doesn't have the encoding UTF8."""

import json
from contextlib import contextmanager

import pytest

from tests.support.projects.project import Project, new_database

pytestmark = [pytest.mark.system, pytest.mark.django_db]

SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": %r}}
INSTALLED_APPS = ["django_pgqueue", "cities"]
SECRET_KEY = "cities"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": []}}
"""
TASKS = """
from django_pgqueue import once, schedule, task

@schedule(every="1s", name="Zürich", args=["Zürich"], metadata={"city": "Zürich"})
@task(takes_context=True, queue_name="zürich", max_running=2)
def grüßen(context, city):
    context.progress(1, 1, city)
    return once(f"{city} {context.task_result.id}", lambda: city)
"""
PRELUDE = """
import json, time
from django.core.management import call_command
from django_pgqueue.models import *
from cities.tasks import grüßen

def wait_for(rows):
    while not rows.exists():
        time.sleep(0.1)
"""
WRITE_TEXT = """
from django_pgqueue.overrides import override_limit

override_limit(grüßen, max_running=3, note="Zürich", by="Jürg")
stored = Schedule.for_task(grüßen.using(metadata={"é": "é"}), "Genève", "@yearly", kwargs={"city": "Genève"})
stored.save()
stored.run_now()
edited = grüßen.using(run_after="1h").enqueue("Bern")
grüßen.using(depends_on=edited, limit_key="Thônex").enqueue("Thônex")
Job.objects.get(pk=edited.id).edit(args=["Bülach"], by="Jürg")
Job.objects.filter(args=["Bülach"]).run_now()
for city in ("Zürich", "Genève", "Bülach", "Thônex"):
    wait_for(Job.objects.filter(status="done", return_value=city, progress__message=city))
call_command("pgqueue_health")
"""
READ_HEALTH = """
from contextlib import suppress

wait_for(Job.objects.filter(status="done", return_value="Zürich"))
wait_for(Worker.objects.filter(failing_routines__isnull=False))
with suppress(BaseException):
    call_command("pgqueue_health")
"""
WORKER = ("sh", "-c", "exec python -m django runworker --queue zürich >worker.log 2>&1")


@contextmanager
def project_with(encoding, folder, more_tasks=""):
    options = f"ENCODING {encoding} LOCALE_PROVIDER libc LOCALE 'C'"
    with new_database("encoding", "template0", options) as (name, server):
        (folder / "settings.py").write_text(SETTINGS % name)
        (folder / "cities").mkdir()
        (folder / "cities" / "__init__.py").touch()
        (folder / "cities" / "tasks.py").write_text(TASKS + more_tasks)
        project = Project(folder, {**server, "DJANGO_SETTINGS_MODULE": "settings"})
        project.run("python", "-m", "django", "migrate")
        yield project


def shell(project, code):
    return project.run("python", "-c", "import django; django.setup()" + PRELUDE + code)


def test_sql_ascii_stores_text_in_every_kind_of_json(tmp_path):
    with project_with("SQL_ASCII", tmp_path) as project:
        with project.running(*WORKER):
            shell(project, WRITE_TEXT)
        minutes = json.loads(shell(project, "print(json.dumps(Figures.objects.first().tasks))"))

    assert {(each["queue_name"], each["task_path"]) for each in minutes} == {("zürich", "cities.tasks.grüßen")}
    assert "ERROR" not in (tmp_path / "worker.log").read_text()


@pytest.mark.parametrize(
    ("encoding", "cities", "reported"),
    [
        ("LATIN1", {"Tokyo": "東京", "Łódź": "Lodz"}, r"'Tokyo', '\u0141\xf3d\u017a'"),
        ("SQL_ASCII", {"ü" * 300: "a name that is too long in bytes"}, "'üüü"),
    ],
    ids=["LATIN1", "SQL_ASCII"],
)
def test_a_schedule_that_cannot_be_stored_is_reported_and_the_others_run(tmp_path, encoding, cities, reported):
    more = "".join(f"schedule('@daily', name={name!r}, args=[{city!r}])(grüßen)\n" for name, city in cities.items())

    with project_with(encoding, tmp_path, more) as project, project.running(*WORKER):
        health = shell(project, READ_HEALTH)

    assert f"cannot store these schedules: {reported}" in health
    for name in cities:
        assert (tmp_path / "worker.log").read_text().count(f"The schedule {name!r} does not run") == 1
