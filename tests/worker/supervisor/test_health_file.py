"""``runworker --health-file``, as the probes in the manual see it."""

import json
import os
import re
import signal
import subprocess

import pytest

from django_pgqueue.models import Worker
from django_pgqueue.worker.supervisor import health_file
from django_pgqueue.worker.supervisor.health_file import HealthFile
from tests.support.app.worker_tasks import leave_mark
from tests.support.database.roles import worker_role as worker_role
from tests.support.helpers import run_sql, wait_until
from tests.support.repository.documents import DOCS
from tests.support.servers.proxy import Proxy
from tests.support.workers.processes import OFTEN, PipeControlledJob

with_database = pytest.mark.django_db(transaction=True)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "health"


@pytest.fixture
def eager_file(path, monkeypatch):
    monkeypatch.setattr(health_file, "TOUCH_SECONDS", 0)
    return HealthFile(path)


def passes(probe, path):
    manual = (DOCS / "operations/monitoring.md").read_text().replace("/tmp/worker-health", str(path))
    [command] = re.findall(rf"- {probe.capitalize()}: `(.*)`", manual)
    return subprocess.run(json.loads(command), capture_output=True, check=False).returncode == 0


def wait_for_touch(path):
    os.utime(path, (0, 0))
    wait_until(lambda: passes("liveness", path), "the file to be touched")


@with_database
def test_the_file_exists_from_the_first_ready_child_until_the_exit(start_worker, path, tmp_path):
    path.touch()  # left by a killed worker
    importing = tmp_path / "importing"
    worker = start_worker("--health-file", str(path), PAUSE_STARTUP=str(importing))
    wait_until(importing.exists, "the child to import the project")
    assert not passes("startup", path)

    importing.unlink()
    wait_until(lambda: passes("startup", path), "the file")
    running = PipeControlledJob(tmp_path)
    worker.signal(signal.SIGTERM)
    worker.wait_for_log("Stopping")
    wait_for_touch(path)
    running.finish()

    assert worker.wait() == 0
    assert not path.exists()
    assert not passes("liveness", path)


@with_database
def test_a_drain_and_an_outage_keep_it_fresh(start_worker, path):
    with Proxy.to_database() as proxy:
        worker = start_worker("--health-file", str(path), DATABASE_URL=proxy.url, **OFTEN)
        wait_until(path.exists, "the file")
        wait_until(Worker.objects.first, "the worker's report").drain()
        worker.wait_for_log("(?i)drain")

        proxy.refuse()
        worker.wait_for_log("not available")

        wait_for_touch(path)
        wait_for_touch(path)  # by now, enough logins have failed to count as a rejection
        assert "health file" not in worker.log


@with_database
@pytest.mark.parametrize("refused", ["task", "supervisor"])
def test_it_goes_stale_while_logins_are_rejected(start_worker, worker_role, path, refused):
    worker = start_worker("--health-file", str(path), DATABASE_URL=worker_role.url, **OFTEN)
    wait_until(lambda: path.exists() and Worker.objects.exists(), "the worker to start")

    worker_role.alter("NOLOGIN")
    if refused == "task":
        leave_mark.enqueue("refused")
    else:
        run_sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name ~ '^pgqueue maintenance'"
        )
    worker.wait_for_log("health file is not being updated: the database rejects")
    os.utime(path, (0, 0))

    assert not passes("liveness", path)
    worker_role.alter("LOGIN")
    wait_for_touch(path)


@with_database
def test_an_unwritable_path_is_refused_at_startup(start_worker, path):
    worker = start_worker("--health-file", str(path / "missing"))

    assert worker.wait() == 1
    assert "No such file or directory. Name a new file in a writable directory." in worker.log
    assert "starting" not in worker.log


@pytest.mark.parametrize("create", [os.mkdir, os.mkfifo, lambda path: path.write_text("data")])
def test_nothing_but_an_empty_file_is_replaced(path, create):
    create(path)

    with pytest.raises(OSError, match="not an empty file"):
        HealthFile(path).prepare()

    assert path.exists()


def test_a_rejected_login_leaves_it_alone(eager_file, path):
    eager_file.update(is_login_rejected=True)

    assert not path.exists()


def test_a_failing_update_warns_once_and_recovers(eager_file, path, tmp_path, caplog):
    path.symlink_to(tmp_path / "elsewhere")

    eager_file.update(is_login_rejected=False)
    eager_file.update(is_login_rejected=False)
    path.unlink()
    eager_file.update(is_login_rejected=False)

    assert caplog.text.count("health file is not being updated") == 1
    assert list(tmp_path.iterdir()) == [path]
