"""The commands of the guides for Celery, RQ and django-q2, run as they are written in a small project."""

import shlex

import pytest

from tests.benchmarks.redis_server import ask_redis, private_redis
from tests.support.helpers import wait_until
from tests.support.projects.packages import FOLDER, install
from tests.support.projects.project import PATIENCE_SECONDS, Project, new_database
from tests.support.repository.documents import DOCS, ROOT, blocks, code, section, table
from tests.support.workers.processes import is_alive

pytestmark = [pytest.mark.system, pytest.mark.linux, pytest.mark.django_db]

CELERY = DOCS / "howto/from-celery.md"
DJANGO_Q2 = DOCS / "howto/from-django-q2.md"
RQ = DOCS / "howto/from-rq.md"

FILES = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
    execute_from_command_line()
""",
    "mysite/__init__.py": "",
    "mysite/settings.py": """
import os

SECRET_KEY = "unused"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
ROOT_URLCONF = "mysite.urls"
""",
    "mysite/urls.py": "import shop.tasks\n\nurlpatterns = []",
    "shop/__init__.py": "",
    "shop/models.py": "from . import scripts",
    "shop/scripts.py": """
import atexit, os, time

def note(event):
    with open("events", "a") as file:
        print(event, os.getpid(), file=file)

note("import")
atexit.register(note, "exit")

def run(name):
    note(name)
    if name == "crash":
        os._exit(1)
    while name == "slow" and not os.path.exists("release"):
        time.sleep(0.02)
""",
}
CELERY_FILES = {
    "mysite/__init__.py": "from .celery import app as celery_app",
    "mysite/celery.py": """
import os
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "shop/tasks.py": """
from celery import shared_task
from . import scripts

@shared_task
def run_script(name):
    scripts.run(name)
""",
}
LOG_FILE = """
LOGGING = {
    "version": 1,
    "handlers": {"file": {"class": "logging.handlers.WatchedFileHandler", "filename": "log"}},
    "root": {"handlers": ["file"], "level": "INFO"},
    "disable_existing_loggers": False,
}
"""
SEND_TO_OLD_BROKER = """
import sys
from celery import Celery

app = Celery(broker=sys.argv[1])
app.send_task("shop.tasks.run_script", ["old"], link=app.signature("shop.tasks.run_script", ["new"], immutable=True))
"""
STATUSES = "from django_pgqueue.models import Job; print(*Job.objects.order_by('pk').values_list('status', flat=True))"


def block(page, language, words):
    [text] = [each.text for each in blocks(page, language) if words in each.text]
    return text


def commands_in_celerys_table():
    rows = table(section(CELERY, "Switch"))
    return [f"python manage.py {code(after)[0]}" for before, after in rows if before.startswith("`celery worker")]


class Site(Project):
    def write(self, files):
        """Append to each of the *files*."""
        for name, text in files.items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            with (self.directory / name).open("a") as file:
                print(text, file=file)

    def shell(self, text):
        return self.run("python", "manage.py", "shell", "--no-imports", "-c", f"from shop.tasks import *\n{text}")

    def read(self, name):
        return path.read_text() if (path := self.directory / name).exists() else ""

    def pids(self, event):
        """Return the processes that have noted *event*."""
        return [int(pid) for name, pid in map(str.split, self.read("events").splitlines()) if name == event]


@pytest.fixture
def environment():
    with new_database("switching") as (name, server):
        yield {**server, "DATABASE_NAME": name}


@pytest.mark.parametrize(
    ("page", "command"),
    [
        pytest.param(CELERY, block(CELERY, "sh", "runworker"), id="Celery"),
        *(pytest.param(CELERY, each, id=f"Celery's table {n}") for n, each in enumerate(commands_in_celerys_table())),
        pytest.param(RQ, block(RQ, "sh", "runworker"), id="RQ"),
        pytest.param(DJANGO_Q2, block(DJANGO_Q2, "sh", "runworker"), id="django-q2"),
    ],
)
def test_a_worker_command_shares_one_import_through_a_replacement_and_a_shutdown(tmp_path, environment, page, command):
    site = Site(tmp_path, {**environment, "PYTHONPATH": str(ROOT)})
    site.write(FILES)
    site.write(CELERY_FILES if page == CELERY else {"shop/tasks.py": block(page, "python", "def run_script")})
    site.write({"mysite/settings.py": block(page, "python", "PgQueueBackend") + LOG_FILE})
    site.run("python", "manage.py", "migrate")
    send = "run_script.delay(%r)" if page == CELERY else "run_script.enqueue(%r)"
    words = shlex.split(command)
    processes = int(words[words.index("--processes") + 1]) if "--processes" in words else 1
    site.shell(send % "crash")
    (tmp_path / "events").unlink()

    with site.running(*words) as worker:
        wait_until(lambda: site.read("log").count("is ready") > processes, "the child's replacement")
        imports = site.pids("import")
        site.shell(send % "slow")
        [child] = wait_until(lambda: site.pids("slow"), "the second job")
        worker.terminate()
        wait_until(lambda: "running job" in site.read("log"), "the shutdown to wait for that job")
        (tmp_path / "release").touch()
        assert worker.wait(PATIENCE_SECONDS) == 0

    children = set(site.pids("exit")) - set(site.pids("import"))
    assert imports == [worker.pid]
    assert "--preload" not in site.read("log")
    assert len(children) == processes and child in children  # Each has run the atexit functions.
    assert not any(map(is_alive, children))
    assert site.shell(STATUSES).split() == ["failed", "done"]


@pytest.mark.package
def test_after_step_one_of_celerys_guide_an_old_redis_broker_can_be_drained(tmp_path, environment):
    programs = install(tmp_path / "venv", "pip", "celery[redis]")
    variables = {"PIP_CACHE_DIR": str(FOLDER / "cache"), "PIP_COMPILE": "false"}
    site = Site(tmp_path, environment, programs)
    site.write(FILES)
    site.write(CELERY_FILES)
    with private_redis(tmp_path) as port:
        old_broker = f"redis://127.0.0.1:{port}/0"
        site.run("python", "-c", SEND_TO_OLD_BROKER, old_broker)

        Project(ROOT, variables, programs).run("bash", "-c", block(CELERY, "sh", 'pip install ".'))
        site.write({"mysite/settings.py": block(CELERY, "python", "PgQueueBackend")})
        site.run("python", "manage.py", "migrate")
        drain = block(CELERY, "sh", "CELERY_BROKER_READ_URL").replace("redis://localhost:6379/0", old_broker)
        with site.running("env", *shlex.split(drain)) as worker:
            wait_until(lambda: site.pids("old") or worker.poll() is not None, "the old message")

        assert (len(site.pids("old")), ask_redis(port, "LLEN celery")) == (1, "0")
    assert site.shell(STATUSES).split() == ["pending"]  # The callback went to PostgreSQL.
