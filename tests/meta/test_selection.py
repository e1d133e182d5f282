"""How a run is set up: the hint about tests that were left out, its server, its processes, and the stages of CI."""

import fcntl
import os
import re
import subprocess
import sys
from pathlib import Path

import private_postgres
import pytest

from tests.support.repository.documents import ROOT

pytestmark = pytest.mark.system

SAMPLE = """
import pytest

def test_quick(): ...

@pytest.mark.slow
def test_long(): ...

def test_with_worker(start_worker): ...
"""
ONE = "1 slower test was left out. Add -m '' to run it."
TWO = "2 slower tests were left out. Add -m '' to run them."


@pytest.mark.parametrize(
    ("arguments", "hints"),
    [
        ("test_sample.py", [TWO]),
        ("test_sample.py -n 2", [TWO]),
        ("test_sample.py::test_long", [ONE]),
        ("test_sample.py::test_long -n 2", [ONE]),
        ("test_sample.py -k test_long", [ONE]),
        ("test_sample.py -k test_quick", []),
        ("test_sample.py -m slow", []),
        ("test_sample.py -qq", []),
        (".", []),
    ],
)
def test_the_hint_counts_the_tests_that_its_advice_would_add(tmp_path, arguments, hints):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    options = ["-c", ROOT / "pyproject.toml", "--confcutdir", ".", "-p", "tests.conftest", "-p", "no:cacheprovider"]

    run = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "--basetemp", tmp_path / "temp", "--color=no", *arguments.split()],
        cwd=tmp_path,
        env={**os.environ, "DATABASE_URL": "postgres:///unused"},  # Nothing connects, so start no server.
        capture_output=True,
        text=True,
        timeout=120,
    )

    assert run.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), run.stdout + run.stderr
    lines = run.stdout.splitlines()
    assert [line for line in lines if "left out" in line] == hints
    assert "left out" not in lines[-1]


@pytest.mark.parametrize("processes", [0, 1])
def test_a_run_stops_with_advice_if_another_is_using_its_server(processes):
    server = ROOT / ".postgres-test" / "in-use"
    sockets = private_postgres.shared_url(server / ("gw0" if processes else "")).partition("host=")[2]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DATABASE_", "PYTEST_X"))}

    with Path(sockets, "run.lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        run = subprocess.run(
            [sys.executable, "-m", "pytest", "-n", str(processes), "--color=no", "tests/db/test_finalize.py"],
            cwd=ROOT,
            env={**inherited, "TEST_SERVER": str(server)},
            capture_output=True,
            text=True,
            timeout=120,
        )

    assert run.returncode and "give this run its own server with TEST_SERVER=" in run.stdout
    assert int(re.search(r"(\d+) error", run.stdout.splitlines()[-1])[1]) < 20


@pytest.mark.parametrize(("cores", "processes"), [(1, 2), (2, 3), (4, 6), (64, 8)])
def test_the_number_of_processes_follows_the_cores(pytestconfig, monkeypatch, cores, processes):
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: range(cores), raising=False)

    assert pytestconfig.hook.pytest_xdist_auto_num_workers(config=pytestconfig) == processes


@pytest.mark.history  # An sdist lacks these files.
def test_the_workflow_and_the_release_level_have_every_stage():
    script, workflow = ((ROOT / path).read_text() for path in (".ci/run", ".github/workflows/ci.yml"))
    stages = set(re.findall(r"^stage_(\w+)\(\)", script, re.M))
    listed = " ".join(re.findall(r"^\w+_STAGES=\((.*)\)", script, re.M)).split()

    assert set(re.search(r"stage: \[(.*)\]", workflow)[1].split(", ")) == stages
    assert stages - set(listed) == {"lint", "docs", "demo", "prerelease"}
