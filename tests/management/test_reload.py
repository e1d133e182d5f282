"""``manage.py runworker --reload``."""

import os
import re
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from django.db import connection
from django.utils.autoreload import autoreload_started

from django_pgqueue.management import reloader
from django_pgqueue.management.reloader import Watcher
from tests.settings import database_url
from tests.support.helpers import PATIENCE_SECONDS, row, wait_until
from tests.support.jobs import enqueue
from tests.support.repository.documents import ROOT
from tests.support.workers.process_groups import signal_group
from tests.support.workers.processes import children_of, is_alive, wait_for_status

MANAGE = (
    "import sys\nfrom django.core.management import execute_from_command_line\nexecute_from_command_line(sys.argv)\n"
)
SETTINGS = "from tests.settings import *\nINSTALLED_APPS += ['garden']\nROOT_URLCONF = 'garden.urls'\n"
URLS = "import garden.tasks\nurlpatterns = []\n"
TASKS = """
from django_pgqueue import task

@task
def water():
    from helpers.hose import amount  # only a child imports it
    return amount()
"""
STUCK_HOSE = "import time\ndef amount():\n    print('watering')\n    while True:\n        time.sleep(0.05)\n"
BROKEN = "def (:\n"


def write(path, text=""):
    """Write a file with a later modification time than before, however coarse the file system's clock is."""
    before = path.stat().st_mtime if path.exists() else 0
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(".saving")
    temporary.write_text(text)
    os.utime(temporary, (later := max(time.time(), before + 1), later))
    temporary.replace(path)


class Project:
    """A project in *directory*, and its ``runworker --reload``."""

    def __init__(self, directory):
        self.directory = directory
        self.process = None
        self._log = directory / "worker.log"
        self._read = 0
        files = {
            "manage.py": MANAGE,
            "site_settings.py": SETTINGS,
            "garden/urls.py": URLS,
            "helpers/hose.py": STUCK_HOSE,
        }
        for name, text in {**files, "garden/__init__.py": "", "garden/models.py": "", "garden/tasks.py": TASKS}.items():
            self.write(name, text)

    def write(self, name, text):
        write(self.directory / name, text)

    def start(self):
        environment = {
            "DJANGO_SETTINGS_MODULE": "site_settings",
            "DATABASE_URL": database_url,
            "TEST_DATABASE": connection.settings_dict["NAME"],
            "PYTHONPATH": str(ROOT),
        }
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "manage.py", "runworker", "--reload"],
                cwd=self.directory,
                env=os.environ | environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def expect(self, pattern):
        """Wait for *pattern* in the output that follows the previous match."""

        def search():
            log = self._log.read_text()
            assert self.process.poll() is None, log
            return re.compile(pattern, re.DOTALL).search(log, self._read)

        self._read = wait_until(search, f"the log to match {pattern!r}").end()

    def processes(self):
        [worker] = children_of(self.process.pid)
        return [worker, *children_of(worker)]


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    yield project
    if project.process is not None and project.process.poll() is None:
        for worker in children_of(project.process.pid):
            signal_group(worker, signal.SIGKILL)
        project.process.kill()
        project.process.wait()


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_worker_follows_edits_through_syntax_errors(project):
    project.write("garden/models.py", BROKEN)
    project.start()
    project.expect("SyntaxError.*The project could not be loaded. Waiting")
    project.write("garden/tasks.py", BROKEN)
    project.write("garden/models.py", "")
    project.expect("tasks.py.*SyntaxError.*Waiting for a code change")

    job_id = enqueue(task_path="garden.tasks.water", args="[]")
    project.write("garden/tasks.py", TASKS)
    project.expect("watering")
    first = project.processes()

    project.write("garden/models.py", BROKEN)
    project.expect("running jobs have 1 s.*models.py.*SyntaxError.*Waiting for a code change")
    assert row(job_id, "status", "attempts") == ("pending", 0)
    assert not any(map(is_alive, first))

    project.write("site_settings.py", BROKEN)
    project.write("garden/models.py", "")
    project.expect("site_settings.py.*SyntaxError.*Waiting for a code change")
    project.write("site_settings.py", SETTINGS)
    project.expect("watering")

    project.write("helpers/hose.py", "def amount():\n    return 2\n")
    wait_for_status(job_id, "done")
    assert row(job_id, "return_value", "attempts") == (2, 1)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 0), (signal.SIGKILL, -signal.SIGKILL)], ids=str)
def test_ending_the_reloader_releases_jobs_and_leaves_no_process(project, number, code):
    job_id = enqueue(task_path="garden.tasks.water", args="[]")
    project.start()
    project.expect("watering")
    processes = project.processes()

    os.killpg(project.process.pid, number)  # as a terminal sends Ctrl-C

    assert project.process.wait(PATIENCE_SECONDS) == code
    if number == signal.SIGKILL:
        wait_until(lambda: not any(map(is_alive, processes)), "the worker to stop")
    assert not any(map(is_alive, processes))
    assert row(job_id, "status", "attempts") == ("pending", 0)


@pytest.mark.system
def test_watcher_sees_source_files_and_templates_only(tmp_path, monkeypatch, settings):
    watched = [
        "top.py",
        "shop/jobs/deep.py",
        "services/payments/gateway.py",
        "templates/mail/receipt.txt",
        "shop/new.py",
    ]
    ignored = ["node_modules/gyp/setup.py", ".venv/bin/activate.py", "shop/.#top.py", "templates/mail/.a.swp", "a.log"]
    ignored += ["venv/bin/tool.py", "media/avatars/upload.py"]
    for name in ["shop/__init__.py", "venv/pyvenv.cfg", *watched[:-1], *ignored]:
        write(tmp_path / name)
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [tmp_path / "templates"]}]
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.setattr("django.utils.autoreload.iter_all_python_module_files", frozenset)
    watcher = Watcher()

    def is_noticed(name):
        write(tmp_path / name, "changed")
        return watcher.changed_file() is not None

    assert list(filter(is_noticed, [*ignored, *watched])) == watched


@pytest.mark.system
def test_watcher_ignores_static_files_that_are_watched_for_the_browser(tmp_path, monkeypatch, settings):
    ignored = ["assets/site.css", "vendor/lib.js", "styled_shop/static/shop/shop.css"]
    watched = ["assets/build.py", "assets/prices.json", "frontend/index.html", "jinja/mail.html"]
    for name in ["styled_shop/__init__.py", *ignored, *watched]:
        write(tmp_path / name)
    monkeypatch.syspath_prepend(tmp_path)
    settings.INSTALLED_APPS = ["styled_shop"]
    settings.STATICFILES_DIRS = [f"{tmp_path}/jinja/../assets", ("lib", tmp_path / "vendor"), tmp_path / "frontend"]
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [tmp_path / "frontend"]}]
    monkeypatch.setattr(reloader, "_project_directories", lambda: {tmp_path})
    monkeypatch.setattr("django.utils.autoreload.iter_all_python_module_files", frozenset)

    def watch(sender, **kwargs):
        for name in ("assets", "vendor", "styled_shop/static", "frontend", "jinja"):  # as django-browser-reload does
            sender.watch_dir(tmp_path / name, "**/*")
        sender.watch_dir(tmp_path / "assets", "*.json")

    def is_noticed(name):
        write(tmp_path / name, "changed")
        return watcher.changed_file() is not None

    autoreload_started.connect(watch)
    try:
        watcher = Watcher()
    finally:
        autoreload_started.disconnect(watch)

    assert list(filter(is_noticed, [*ignored, *watched])) == watched


@pytest.mark.system
@pytest.mark.parametrize("seconds_later", [1, 0, -60])
def test_a_change_at_the_moment_of_the_waiting_message_is_noticed(tmp_path, monkeypatch, seconds_later):
    write(module := tmp_path / "models.py", BROKEN)
    saved_at = module.stat().st_mtime_ns + seconds_later * 10**9
    codes = [0, 1]

    def save_when_waiting(text):
        if "Waiting for a code change" in text:
            module.write_text("")
            os.utime(module, ns=(saved_at, saved_at))

    monkeypatch.setattr(reloader, "_project_directories", lambda: {tmp_path})
    monkeypatch.setattr(reloader, "_report", save_when_waiting)
    monkeypatch.setattr(reloader, "STOP_SIGNALS", ())
    monkeypatch.setattr(reloader, "time", SimpleNamespace(sleep=lambda seconds: pytest.fail("It was missed.")))
    monkeypatch.setattr(reloader.Reloader, "_run_worker", lambda self, watcher: codes.pop())

    assert (reloader.Reloader().run(), codes) == (0, [])
