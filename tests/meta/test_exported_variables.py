"""The example and the tests ignore the variables that a developer's shell has exported for another project."""

import os
import subprocess
import sys

import pytest

from tests.settings import ROOT

pytestmark = pytest.mark.system

CONNECT = """
import psycopg
from django.db import connection

def test_connect():
    psycopg.connect(**connection.get_connection_params()).close()
"""


@pytest.fixture
def run(tmp_path):
    """Run Python as from that shell. Each variable names something missing, so a command that uses one fails."""
    ours = ("DEMO_DATABASE_URL", "SUITE_HAS_STARTED")
    shell = {name: value for name, value in os.environ.items() if name not in ours} | {
        "CELERY_BROKER_URL": "theirs://",
        "DATABASE_URL": f"postgres:///theirs?host={tmp_path}",
        "DJANGO_SETTINGS_MODULE": "theirs.settings",
        "PGHOSTADDR": "no address",
        "PGSERVICE": "theirs",
    }

    def run(*arguments, **variables):
        process = subprocess.run(
            [sys.executable, *arguments], cwd=ROOT, env=shell | variables, capture_output=True, text=True, timeout=120
        )
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stdout

    return run


def test_the_example_connects_to_its_own_server(run):
    output = run("example_project/manage.py", "shell", "--command", f"{CONNECT}\ntest_connect(); print('connected')")

    assert output.endswith("connected\n")


def test_the_tests_connect_to_their_own_server(run, tmp_path):
    (sample := tmp_path / "test_sample.py").write_text(CONNECT)

    output = run("-m", "pytest", "-c", "pyproject.toml", "--confcutdir", tmp_path, "-p", "no:cacheprovider", sample)

    assert "1 passed" in output


@pytest.mark.parametrize(("named", "expected"), [("", "None None"), ("postgres:///ours", "postgres:///ours None")])
def test_test_programs_get_only_a_server_that_was_named_for_them(run, named, expected):
    program = "import os, tests.chaos; print(os.getenv('DATABASE_URL'), os.getenv('CELERY_BROKER_URL'))"

    assert run("-c", program, SUITE_DATABASE_URL=named).strip() == expected
