"""The search for tasks in the installed apps."""

import logging
import sys

import pytest
from django.test import override_settings

from django_pgqueue.checks import check_schedules_are_imported
from django_pgqueue.models import Declaration
from django_pgqueue.registry import import_task_modules
from tests.support.helpers import wait_until


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Returns a function that installs an app whose module ``tasks`` has the given text."""
    monkeypatch.syspath_prepend(tmp_path)

    def install(name, text):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("")
        (tmp_path / name / "tasks.py").write_text(text)
        return override_settings(INSTALLED_APPS=[name])

    return install


def test_tasks_of_another_queue_that_is_not_installed_are_no_problem(install, caplog):
    with install("parcels_for_huey", "from huey import crontab"):
        assert import_task_modules()

    assert [record for record in caplog.records if record.levelno > logging.DEBUG] == []


def test_tasks_that_cannot_be_imported_are_said_and_leave_the_search_incomplete(install, caplog):
    with install("parcels_without_a_package", "import a_package_that_is_missing"):
        assert not import_task_modules()

    assert "The tasks of parcels_without_a_package cannot be imported" in caplog.text


def test_so_are_those_whose_import_raises_what_is_no_exception(install, caplog):
    with install("parcels_in_rust", "class Panic(BaseException): pass\nraise Panic('no GPU')"):
        assert not import_task_modules()

    assert "Panic: no GPU" in caplog.text


NIGHTLY = "from django_pgqueue import schedule, task\n@schedule('@daily')\n@task\ndef report(): ..."


def write_app(folder, name, files):
    for path, text in {"__init__.py": "", "tasks/__init__.py": "", "tasks/nightly.py": NIGHTLY, **files}.items():
        (folder / name / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / name / path).write_text(text)


@pytest.mark.parametrize(
    ("files", "dormant"),
    [
        ({}, ["tasks.nightly"]),
        ({"tasks/nightly.py": "import django_pgqueue as q\n@q.schedule('@daily')\ndef f(): ..."}, ["tasks.nightly"]),
        ({"views.py": "from .tasks import nightly"}, ["tasks.nightly"]),
        ({"cron.py": NIGHTLY, "tests.py": NIGHTLY}, ["cron", "tasks.nightly"]),
        ({"tasks/__init__.py": "from . import nightly"}, []),
        ({"tasks/__init__.py": "import reports.tasks.nightly"}, []),
        ({"tasks/__init__.py": "from .all import *", "tasks/all.py": "from ..tasks.nightly import report"}, []),
        ({"tasks/__init__.py": "import importlib\nimportlib.import_module('.nightly', __name__)"}, []),
        ({"tasks/nightly.py": "from django_pgqueue import schedule  # @schedule('@daily')"}, []),
        ({"tasks/nightly.py": "from django_pgqueue import ("}, []),
    ],
)
def test_a_check_names_the_import_that_a_schedule_lacks(tmp_path, monkeypatch, files, dormant):
    write_app(tmp_path, "reports", files)
    monkeypatch.syspath_prepend(tmp_path)

    with override_settings(INSTALLED_APPS=["reports"]):
        hints = [message.hint for message in check_schedules_are_imported()]
    del sys.modules["reports"]

    assert hints == [f"Add 'import reports.{name}' to the module reports.tasks." for name in dormant]
    assert "reports.tasks" not in sys.modules


def test_the_neighbours_of_an_app_that_is_one_module_are_not_its_schedules(tmp_path, monkeypatch):
    (tmp_path / "single.py").write_text("")
    (tmp_path / "cron.py").write_text(NIGHTLY)
    monkeypatch.syspath_prepend(tmp_path)

    with override_settings(INSTALLED_APPS=["single"]):
        assert list(check_schedules_are_imported()) == []
    del sys.modules["single"]


def test_a_worker_warns_of_a_dormant_schedule_and_does_not_start_it(tmp_path, transactional_db, start_worker):
    write_app(tmp_path, "reports", {})

    worker = start_worker("--skip-checks", MORE_APPS="reports", PYTHONPATH=str(tmp_path))

    worker.wait_for_log("WARNING .* Add 'import reports.tasks.nightly'")
    assert wait_until(Declaration.objects.first).definitions == {}
