"""
A newer package is installed beneath a running worker, as docs/production.md says: install, migrate, restart.

Until it restarts, the worker's supervisor is of the old release, and starts each new child from the new files. The old
release is tests/upgrade/old_package.tar.xz: the first that was in use, without its admin, as a clone need not have the history.
"""

import json
import os
import select
import shutil
import tarfile
from contextlib import suppress
from dataclasses import asdict
from signal import SIGKILL

import pytest

import django_pgqueue
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.ipc.protocol import (
    MAX_CLAIMS_PER_LINE,
    ClaimsLost,
    Retire,
    StartMessage,
    Stop,
    decode_command,
    encode_command,
)
from tests.support.documents import ROOT
from tests.support.helpers import database_alias, sql, wait_until, worker_config
from tests.support.projects import Project, new_database

from .test_migrations import OLD_STATEMENTS

OLD_PACKAGE = ROOT / "tests" / "upgrade" / "old_package.tar.xz"
MAX_JOBS = 3


class Site:
    """The project of tests/upgrade/site/, with the old package installed beside it, and its tables made by that."""

    def __init__(self, folder, database, server):
        self.folder = shutil.copytree(ROOT / "tests" / "upgrade" / "site", folder)
        self.database = database
        with tarfile.open(OLD_PACKAGE) as archive:
            # Python before 3.11.4 knows no filters.
            archive.extraction_filter = getattr(tarfile, "data_filter", lambda member, path: member)
            archive.extractall(folder)
        # The safe path: this checkout's package would be found first, since a worker starts in the checkout.
        place = {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1", "DJANGO_SETTINGS_MODULE": "settings"}
        self.environment = {**server, **place, "DATABASE_NAME": database.settings_dict["NAME"]}
        self.migrate()

    def install_new_package(self):
        installed = self.folder / "django_pgqueue"
        shutil.rmtree(installed)
        shutil.copytree(django_pgqueue.__path__[0], installed, ignore=shutil.ignore_patterns("__pycache__"))

    def migrate(self):
        Project(self.folder, self.environment).run("python", "-m", "django", "migrate", "-v0")

    def enqueue(self):
        return Parcel(self)


class Parcel:
    """A job that runs until it is let in."""

    def __init__(self, site):
        self._database = site.database
        self._door = site.folder / f"door-{len(list(site.folder.iterdir()))}"
        os.mkfifo(self._door)
        values = {"backend": "default", "queue_name": "default", "task_path": "parcels.tasks.deliver", "priority": 0}
        others = {"kwargs": "{}", "run_after": None, "max_attempts": 5, "notify": "asleep"}
        enqueue = OLD_STATEMENTS["enqueue"]
        self._id = sql(site.database, enqueue, {**values, **others, "args": f'["{self._door}"]'})[0][0]

    def row(self, columns):
        return sql(self._database, f"SELECT {columns} FROM django_pgqueue_job WHERE id = %s", [self._id])[0]

    def wait_for(self, status, attempts):
        wait_until(lambda: self.row("status, attempts") == (status, attempts), f"attempt {attempts} to be {status}")

    def wait_for_renewal(self):
        before = self.row("lease_until")
        wait_until(lambda: self.row("lease_until") > before, "its lease to be renewed")

    def wait_for_task(self, child):
        """A child that is killed before the task begins costs the job no attempt."""
        wait_until(self._door.with_name(f"{self._door.name}-{child}").exists, f"child {child} to be at the door")

    def let_in(self):
        os.close(wait_until(self._open, "the task to be at the door"))

    def _open(self):
        with suppress(OSError):  # nobody is there yet
            return os.open(self._door, os.O_WRONLY | os.O_NONBLOCK)


def is_alone(children):
    return children if len(children) == 1 else None


@pytest.fixture
def site(tmp_path, transactional_db):
    with new_database("upgraded") as (name, server), database_alias("upgraded") as database:
        database.settings_dict["NAME"] = name
        yield Site(tmp_path / "site", database, server)
        database.close()


def test_a_worker_goes_on_with_the_package_that_was_installed_over_its_own(site, start_worker):
    worker = start_worker("--concurrency", "1", "--max-jobs", str(MAX_JOBS), **site.environment).wait_ready()
    parcel = site.enqueue()
    parcel.wait_for("running", 1)

    site.install_new_package()
    for step in ("before the tables are migrated", "after"):
        if step == "after":
            parcel = site.enqueue()
            parcel.wait_for("running", 1)
        [child] = wait_until(lambda: is_alone(worker.children()), "the worker to have one child")
        parcel.wait_for_task(child)

        os.kill(child, SIGKILL)

        if step != "after":  # the new child waits for the migrations
            worker.wait_for_log("tables are not ready .* Run 'manage.py migrate'")
            site.migrate()
        parcel.wait_for("running", 2)
        parcel.wait_for_renewal()
        parcel.let_in()
        parcel.wait_for("done", 2)
        for _ in range(MAX_JOBS):  # more than its child has left
            parcel = site.enqueue()
            parcel.let_in()
            parcel.wait_for("done", 1)
    assert worker.stop() == 0
    assert worker.log.count("ERROR") == 2, worker.log  # the two that were killed


# ---- what one release says and another does not know


def test_a_child_knows_what_the_first_release_did_not_say():
    first_release = {
        **{"config": worker_config().to_json(), "owner": "web-1:17:a", "application_name": "pgqueue child 17"},
        **{"holdings": 3, "voice": 4, "wake_pipe": 5, "python_path": None},
    }

    beginning = StartMessage.from_line(json.dumps(first_release))

    assert beginning == StartMessage(worker_config(), "web-1:17:a", "pgqueue child 17", 3, 4, 5, None, vital_signs=8)


def test_a_child_passes_over_what_a_later_release_says():
    config = {**asdict(worker_config()), "mood": "good"}
    beginning = StartMessage(worker_config(), "web-1:17:a", "pgqueue child 17", 3, 4, 5, None, vital_signs=12)
    line = {**json.loads(beginning.to_line()), "config": json.dumps(config), "weather": "fine"}

    assert StartMessage.from_line(json.dumps(line)) == beginning
    assert decode_command('{"word": "sing", "song": "a merry one"}\n') is None


@pytest.mark.parametrize(
    "order", [Stop(2.5), Retire(), ClaimsLost([Claim(1, 2)]), ClaimsLost([Claim(1, 2)], are_cancelled=True)]
)
def test_an_order_is_read_as_it_was_written(order):
    assert decode_command(encode_command(order).decode()) == order


def test_a_line_with_the_largest_claims_fits_into_a_pipe_at_once():
    claims = [Claim(2**63 - 1, 2**63 - 1)] * MAX_CLAIMS_PER_LINE

    assert len(encode_command(ClaimsLost(claims, are_cancelled=True))) <= select.PIPE_BUF
