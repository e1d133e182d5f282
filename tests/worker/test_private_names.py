"""A package that has lost a private name stops workers with a clear message, and nothing else."""

import inspect
import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from types import ModuleType

import anyio
import psycopg
import pytest
from asgiref import local, sync
from django.core.management import CommandError, call_command
from django.db.backends.base.base import BaseDatabaseWrapper
from django.views.decorators import debug

from django_pgqueue.core import masking
from django_pgqueue.worker import private_names
from tests.support.app import tasks
from tests.support.helpers import row
from tests.support.repository.documents import ROOT


def test_the_installed_packages_have_all_names():
    assert private_names.incompatibility() is None


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("package", "owner", "name"),
    [
        ("asgiref", sync, "_restore_context"),
        ("asgiref", sync.SyncToAsync, "threadlocal"),
        ("Django", BaseDatabaseWrapper, "copy"),
        ("psycopg", psycopg.errors, "error_from_result"),
    ],
)
def test_a_worker_refuses_to_start_and_touches_no_job(monkeypatch, package, owner, name):
    job = tasks.add.enqueue(1, 2)

    with monkeypatch.context() as patch, pytest.raises(CommandError) as refusal:
        patch.delattr(owner, name)
        call_command("runworker", "--burst")

    assert refusal.match(f"with {package} {version(package)}: .*'{name}'.*earlier version of {package}")
    assert row(job.job_id, "status", "claim_version") == ("pending", 0)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("flags", [[], ["--tasks"]])
def test_doctor_reports_it_before_a_deploy(monkeypatch, capsys, flags):
    with monkeypatch.context() as patch, pytest.raises(SystemExit, match="1"):
        patch.delattr(sync.SyncToAsync, "threadlocal")
        call_command("pgqueue", "doctor", *flags)

    assert capsys.readouterr().out.startswith("ERROR    This version of django_pgqueue can't run jobs with asgiref")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", ["_DefaultLocal", "_lock"])
def test_doctor_reports_a_change_of_the_lock_that_interruptions_avoid(monkeypatch, capsys, name):
    changed = ModuleType("local")
    exec(inspect.getsource(local).replace(name, f"{name}2"), vars(changed))
    monkeypatch.setattr(private_names, "local", changed)

    with pytest.raises(SystemExit, match="1"):
        call_command("pgqueue", "doctor", "--tasks")

    assert f"has no attribute '{name}'" in " ".join(capsys.readouterr().out.split())


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("sensitive_variables_wrapper", "hiding_wrapper"),
        ("coroutine_functions_to_sensitive_variables", "hidden_by_function"),
        ("{file_path}:", "{file_path}@"),
        ("__ALL__", "*"),
    ],
)
def test_doctor_reports_a_change_of_django_that_breaks_masking(monkeypatch, capsys, old, new):
    assert masking.incompatibility() is None
    changed = ModuleType("debug")
    exec(inspect.getsource(debug).replace(old, new), vars(changed))
    monkeypatch.setattr(masking, "debug", changed)

    with pytest.raises(SystemExit, match="1"):
        call_command("pgqueue", "doctor", "--tasks")

    assert capsys.readouterr().out.startswith("ERROR    This version of django_pgqueue can't mask")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("old", "new"), [("context", "variables"), ("WorkerThread", "Runner"), ("", None)])
def test_workers_and_doctor_refuse_an_anyio_whose_calls_cannot_be_found(monkeypatch, capsys, tmp_path, old, new):
    source = Path(anyio.__file__).with_name("_backends").joinpath("_asyncio.py").read_text()
    (backends := tmp_path / "anyio" / "_backends").mkdir(parents=True)
    backends.with_name("__init__.py").write_text("raise AssertionError('anyio was imported')")
    if new:
        (backends / "_asyncio.py").write_text(source.replace(old, new))
    monkeypatch.delitem(sys.modules, "anyio")
    monkeypatch.syspath_prepend(tmp_path)
    job = tasks.add.enqueue(1, 2)

    with pytest.raises(CommandError, match=f"with anyio {version('anyio')}: .*pip install --upgrade anyio"):
        call_command("runworker", "--burst")
    with pytest.raises(SystemExit, match="1"):
        call_command("pgqueue", "doctor", "--tasks")

    assert "ERROR    This version of django_pgqueue can't run jobs with anyio" in capsys.readouterr().out
    assert row(job.job_id, "status", "claim_version") == ("pending", 0)


def test_anyio_is_optional(monkeypatch):
    monkeypatch.setitem(sys.modules, "anyio", None)

    assert private_names.incompatibility() is None


WITHOUT_NAMES = """
import asgiref.sync, django
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.postgresql.base import DatabaseWrapper
del asgiref.sync._restore_context, asgiref.sync.SyncToAsync.threadlocal, BaseDatabaseWrapper._close
if "_close" in vars(DatabaseWrapper):
    del DatabaseWrapper._close
django.setup()
import django_pgqueue.admin, django_pgqueue.quotas, django_pgqueue.sources, django_pgqueue.views
print("started")
from django.core.management import execute_from_command_line
execute_from_command_line(["manage.py", "runworker", "--skip-checks"])
"""


@pytest.mark.system
def test_a_project_starts_without_the_names():
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.settings", "DATABASE_URL": "postgres:///unused"}

    ran = subprocess.run(
        [sys.executable, "-c", WITHOUT_NAMES], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=90
    )

    assert (ran.returncode, ran.stdout) == (1, "started\n"), ran.stderr
    assert "can't run jobs with asgiref" in ran.stderr and "Traceback" not in ran.stderr
