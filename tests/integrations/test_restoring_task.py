"""A task that restores the project's database can finish only if jobs are stored elsewhere."""

import pytest
from private_postgres import find_programs

from tests.support.projects.project import Project, new_database

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

SETTINGS = """
import os
DATABASES = {
    alias: {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ[variable]}
    for alias, variable in [("default", "PGDATABASE"), ("jobs", "JOBS_DATABASE")]
}
INSTALLED_APPS = ["django_pgqueue", "django_pgqueue.contrib.celery", "shop"]
PGQUEUE_CELERY_APP = "shop.tasks.app"
SECRET_KEY = "restore"
OPTIONS = {"DATABASE": "jobs", "LEASE_SECONDS": 9}
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "OPTIONS": OPTIONS}}
"""
TASKS = """
import os, subprocess, time
from celery import Celery
from django.core.management import call_command
from django.db import connection
from django_pgqueue import task
from django_pgqueue.models import Job

app = Celery("shop", broker="pgqueue://")

def run(program, *arguments):
    command = [os.path.join(os.environ["PROGRAMS"], program), "--dbname", os.environ["PGDATABASE"], *arguments]
    subprocess.run(command, check=True)

def wait_for_heartbeat():
    leases = Job.objects.filter(status="running").values_list("lease_until")
    before = leases.first()
    while leases.first() == before:
        time.sleep(0.05)

@task
def restore():
    connection.cursor().execute("DELETE FROM product")
    call_command("flush", interactive=False)
    wait_for_heartbeat()
    run("pg_restore", "--clean", "--exit-on-error", "backup")

@app.task
def restore_with_celery():
    restore.call()
"""
SCENARIO = """
import os, django
from django.core.management import call_command
from django.db import connection
django.setup()
from shop.tasks import Job, restore, restore_with_celery, run
for alias in ("default", "jobs"):
    call_command("migrate", database=alias, verbosity=0)
connection.cursor().execute("CREATE TABLE product AS SELECT generate_series(1, 30)")
restore.enqueue()
restore_with_celery.delay()
run("pg_dump", "--format=custom", "--file=backup")  # while the jobs are waiting
call_command("runworker", "--burst", "--concurrency", "1")
products = connection.cursor().execute("TABLE product").rowcount
print("products:", products, "jobs:", list(Job.objects.values_list("status", "attempts")))
"""


def test_a_restoring_task_finishes_once_with_a_separate_database(tmp_path):
    (tmp_path / "shop").mkdir()
    files = {"settings.py": SETTINGS, "shop/__init__.py": "", "shop/tasks.py": TASKS, "run.py": SCENARIO}
    for path, text in files.items():
        (tmp_path / path).write_text(text)

    with new_database("restored") as (name, server), new_database("restoring_jobs") as (jobs, _):
        variables = {"PGDATABASE": name, "JOBS_DATABASE": jobs, "PROGRAMS": str(find_programs())}
        output = Project(tmp_path, {**server, **variables, "DJANGO_SETTINGS_MODULE": "settings"}).run(
            "python", "run.py"
        )

    assert "products: 30 jobs: [('done', 1), ('done', 1)]" in output, output
    assert "is lost" not in output
