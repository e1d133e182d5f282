"""The search for tasks in the installed apps."""

import logging

import pytest
from django.test import override_settings

from django_pgqueue.discovery import import_task_modules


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
