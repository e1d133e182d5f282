"""The section for supervisord in docs/operations/deployment.md, under the real supervisord."""

import getpass
import os
import signal
import sys

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.helpers import wait_until
from tests.support.jobs import new_job
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, server_environment
from tests.support.repository.documents import DOCS, ROOT, blocks
from tests.support.servers.pooler import pooler_of_test_server
from tests.support.workers.processes import is_alive

pytestmark = [pytest.mark.package, pytest.mark.django_db(transaction=True)]

[SECTION] = [block.text for block in blocks(DOCS / "operations/deployment.md", "ini") if "[program:" in block.text]
FILES = {
    "manage.py": "from django.core.management import execute_from_command_line\nexecute_from_command_line()",
    "settings.py": """
import os

DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
INSTALLED_APPS = ["shop", "django_pgqueue"]
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}}
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
import os, subprocess
from django_pgqueue import task

@task
def convert(seconds):
    script = f"echo {os.getppid()} {os.getpid()} $$ > new; mv new pids; exec sleep {seconds}"
    subprocess.run(["sh", "-c", script], check=True)
""",
}
DEFAULT_STOPWAITSECS = 10


@pytest.fixture
def supervisord(tmp_path):
    """Return a context manager that runs supervisord with a section and environment variables, and then stops it."""
    (tmp_path / "shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    environment = {"DATABASE_NAME": connection.settings_dict["NAME"], "DJANGO_SETTINGS_MODULE": "settings"}
    environment |= {**server_environment(), "PYTHONPATH": str(ROOT)}
    executable = programs_with("supervisor") / "supervisord"

    def running(section, **variables):
        section = section.replace("/srv/mysite/.venv/bin/python", sys.executable).replace("/srv/mysite", str(tmp_path))
        section = section.replace("user=mysite", f"user={getpass.getuser()}").replace("/home/mysite", str(tmp_path))
        (tmp_path / "supervisord.conf").write_text(f"[supervisord]\nchildlogdir={tmp_path}\n{section}")
        project = Project(tmp_path, environment | variables)
        return project.running(str(executable), "--nodaemon", "--configuration", "supervisord.conf")

    return running


def start_job(folder, seconds):
    """Start a job whose subprocess takes *seconds*. Return the IDs of the worker, its child and that subprocess."""
    pids = folder / "pids"
    pids.unlink(missing_ok=True)
    Job.objects.enqueue(new_job(task_path="shop.tasks.convert", args=f"[{seconds}]", max_attempts=1))
    wait_until(pids.exists, "the task's subprocess")
    return [int(pid) for pid in pids.read_text().split()]


def test_a_job_with_a_subprocess_finishes_during_the_stop(supervisord, tmp_path):
    with supervisord(SECTION):
        start_job(tmp_path, DEFAULT_STOPWAITSECS + 4)

    assert Job.objects.values_list("status", "attempts").get() == ("done", 1)


def test_stopasgroup_fails_that_job(supervisord, tmp_path):
    with supervisord(SECTION + "stopasgroup=true\n"):
        start_job(tmp_path, 60)

    job = Job.objects.get()
    assert job.status == "failed"
    assert "SIGTERM" in job.last_error


def test_a_worker_that_must_be_killed_leaves_no_process(supervisord, tmp_path):
    with supervisord(SECTION.replace("stopwaitsecs=45", "stopwaitsecs=1")):
        pids = start_job(tmp_path, 60)

    wait_until(lambda: not any(map(is_alive, pids)), "all processes to end")
    assert Job.objects.get().status == "running"  # A child that had survived would have released it.


def test_a_worker_that_exits_is_restarted(supervisord, tmp_path):
    with supervisord(SECTION):
        first, *_ = start_job(tmp_path, 0)
        os.kill(first, signal.SIGTERM)
        wait_until(lambda: not is_alive(first), "the worker to exit")

        second, *_ = start_job(tmp_path, 0)

    assert second != first


@pytest.mark.pgbouncer
def test_the_worker_connects_with_tls_although_it_cannot_read_supervisords_home(supervisord, tmp_path):
    # Unlike a lack of permission, a link to itself also keeps root from reading the directory.
    (home := tmp_path / "root").symlink_to(home)

    with pooler_of_test_server("session", is_secure=True) as pooler:
        server = {f"PG{name.upper()}": value for name, value in pooler.conninfo.items()}
        with supervisord(SECTION, HOME=str(home), PGSSLMODE="require", **server):
            start_job(tmp_path, 0)

    assert Job.objects.get().status == "done"
