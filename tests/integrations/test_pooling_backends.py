"""django-db-connection-pool from PyPI, whose pool keeps sessions after ``close()``."""

import pytest

from tests.support.packages import programs_with
from tests.support.projects import Project, new_database

SETTINGS = """
import os
DATABASES = {
    "default": {
        "ENGINE": "dj_db_conn_pool.backends.postgresql",
        "NAME": os.environ["DATABASE_NAME"],
        "POOL_OPTIONS": {"PRE_PING": False},  # so that the pool would hand out a closed session
    }
}
INSTALLED_APPS = ["django_pgqueue", "shop"]
SECRET_KEY = "pool"
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.PgQueueBackend",
        "OPTIONS": {"REUSE_CONNECTIONS": os.environ["REUSE"] == "True"},
    }
}
"""
TASKS = """
from django.db import connection
from django_pgqueue import call_with_soft_timeout, task

@task(max_attempts=1)
def visit(how):
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', true), set_config('app.tenant', 'blue', false)")
        print("tenant:", cursor.fetchone()[0], flush=True)
        if how == "soft timeout":
            try:
                call_with_soft_timeout(lambda: list(cursor.stream("SELECT pg_sleep(600)")), 0.3, TimeoutError)
            except TimeoutError:
                pass
    if how == "close":
        connection.close()

@task(max_attempts=1, atomic=True)
def visit_atomically():
    visit.call("return")
"""
SCENARIO = """
import django
from django.core.management import call_command
django.setup()
from shop.tasks import visit, visit_atomically
call_command("migrate", verbosity=0)
visit.enqueue_many([["return"], ["close"]])
visit_atomically.enqueue()
visit.enqueue("soft timeout")
call_command("runworker", "--burst", "--concurrency", "1")
"""


@pytest.mark.package
@pytest.mark.django_db
@pytest.mark.parametrize("reuse", [True, False])
def test_jobs_are_isolated_or_the_worker_warns(reuse, tmp_path):
    (tmp_path / "shop").mkdir()
    for path, text in {
        "settings.py": SETTINGS,
        "shop/__init__.py": "",
        "shop/tasks.py": TASKS,
        "run.py": SCENARIO,
    }.items():
        (tmp_path / path).write_text(text)
    with new_database("pooling") as (name, server):
        variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings", "REUSE": str(reuse), **server}

        output = Project(tmp_path, variables, programs_with("django-db-connection-pool==1.*")).run("python", "run.py")

    assert output.count("tenant: None") == (4 if reuse else 1), output
    assert ("REUSE_CONNECTIONS is False" in output) == (not reuse)
    assert "Traceback" not in output
