"""
Run commands in a separate Django project, with its own directory and database.

`follow_quickstart` builds such a project by running every command and writing every file in docs/tutorial.md.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from django.db import connections

from tests.support.helpers import second_connection, sql
from tests.support.repository.documents import ROOT, Block, blocks

PATIENCE_SECONDS = 120


class Project:
    """
    A directory in which to run commands.

    *environment* adds environment variables. *programs* is the directory that contains the python executable.
    """

    def __init__(
        self, directory: Path, environment: Mapping[str, str], programs: Path = Path(sys.executable).parent
    ) -> None:
        self.directory = directory
        excluded = ("DATABASE_URL", "DJANGO_SETTINGS_MODULE", "PYTHONDONTWRITEBYTECODE", "PYTHONPATH", "TEST_DATABASE")
        self._environment = {name: value for name, value in os.environ.items() if name not in excluded}
        self._environment |= environment
        paths = [environment.get("PYTHONPATH"), str(Path(__file__).with_name("interpreter"))]
        self._environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        self._environment["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"

    def run(self, *command: str, input: str | None = None) -> str:
        """Run *command*, assert that it succeeds, and return its output."""
        process = subprocess.run(
            command,
            cwd=self.directory,
            env=self._environment,
            input=input or "",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_SECONDS,
        )
        assert process.returncode == 0, f"{' '.join(command)} exited with {process.returncode}:\n{process.stdout}"
        return process.stdout

    @contextmanager
    def running(self, *command: str) -> Iterator[subprocess.Popen]:
        """Run *command* in the background until the block exits."""
        with subprocess.Popen(command, cwd=self.directory, env=self._environment, stdin=subprocess.DEVNULL) as process:
            try:
                yield process
            finally:
                process.terminate()


def server_environment() -> dict[str, str]:
    """Return the libpq environment variables for the test server."""
    settings = connections["default"].settings_dict
    values = {
        "PGHOST": settings["OPTIONS"].get("host") or settings["HOST"],
        "PGPORT": settings["PORT"],
        "PGUSER": settings["USER"],
        "PGPASSWORD": settings["PASSWORD"],
    }
    return {variable: str(value) for variable, value in values.items() if value}


@contextmanager
def new_database(suffix: str, template: str = "template1", options: str = "") -> Iterator[tuple[str, dict[str, str]]]:
    """Create a database on the test server, as a copy of *template*. Yield its name and `server_environment`."""
    name = f"{connections['default'].settings_dict['NAME']}_{suffix}"
    with second_connection() as connection:
        sql(connection, f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE)')
        sql(connection, f'CREATE DATABASE "{name}" TEMPLATE "{template}" {options}')
        try:
            yield name, server_environment()
        finally:
            sql(connection, f'DROP DATABASE "{name}" WITH (FORCE)')


# These commands are skipped, because the environment and the database already exist.
SKIPPED_COMMANDS = ("docker ", "export ", "python3 -m venv ", ". ", "pip ", "cd ")
# Feeds code line by line, as when it is pasted into `manage.py shell`.
PASTE = """
import code, sys
import django
django.setup()
console = code.InteractiveConsole()
for line in sys.stdin.read().splitlines():
    is_incomplete = console.push(line)
assert not is_incomplete
"""


def follow_quickstart(directory: Path, programs: Path = Path(sys.executable).parent, **environment: str) -> Project:
    """Follow docs/tutorial.md in *directory* and return the project."""
    with new_database("quickstart") as (name, server):
        settings = {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
        project = Project(directory, {**server, **settings, **environment}, programs)
        for block in blocks(ROOT / "docs" / "tutorial.md", "sh", "python"):
            follow(block, project, name)
        return project


def follow(block: Block, project: Project, database: str) -> None:
    """Do what a reader does with *block*: run its commands, paste it into a shell, or write it to its file."""
    if block.language == "sh":
        for command in block.text.splitlines():
            if not command.startswith(SKIPPED_COMMANDS):
                project.run("bash", "-c", command)
    elif block.file_name is None:
        expected = re.findall(r"^print.*  # (.*)$", block.text, re.MULTILINE)
        assert project.run("python", "-c", PASTE, input=block.text).splitlines() == expected, block.place
    else:
        first_line, text = block.text.split("\n", 1)
        with (project.directory / block.file_name).open("a" if first_line.endswith("at the end") else "w") as file:
            file.write(text.replace('"mysite"', f'"{database}"'))


CELERY_SITE_SETTINGS = """
SECRET_KEY = "unused"
INSTALLED_APPS = ["shop", "django_pgqueue", "django_pgqueue.contrib.celery"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": %r}}
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": [], "OPTIONS": {"BROKER_URL": "memory://"}}}
PGQUEUE_CELERY_APP = "shop.tasks.app"
"""
CELERY_SITE_TASKS = """
from celery import Celery

from django_pgqueue import task
from django_pgqueue.models import Job

app = Celery(broker="pgqueue://")

@app.task
def legacy():
    pass

@task
def count():
    return Job.objects.count()

@task
async def acount():
    return await Job.objects.acount()
"""


def write_celery_site(directory: Path, database: str) -> None:
    """Write the module ``settings`` and the app ``shop``, which has a sync, an async and a Celery task."""
    (directory / "settings.py").write_text(CELERY_SITE_SETTINGS % database)
    (directory / "shop").mkdir()
    (directory / "shop/__init__.py").touch()
    (directory / "shop/tasks.py").write_text(CELERY_SITE_TASKS)
