"""Schemas to migrate, and the statements with which earlier releases wrote their rows."""

import os
from contextlib import suppress
from pathlib import Path

import pytest
from django.db import transaction

from tests.support.helpers import database_alias, run_sql, sql, wait_until

APP = "django_pgqueue"


@pytest.fixture
def empty_schema():
    """Yield a connection whose search_path is an empty schema in the test database."""
    run_sql("CREATE SCHEMA migrating")
    with database_alias("migrating", options="-c search_path=migrating") as elsewhere:
        yield elsewhere
    run_sql("SET client_min_messages = warning; DROP SCHEMA migrating CASCADE; RESET client_min_messages")


FORMAT_2 = "0014_list_indexes"
OLD_STATEMENTS = dict(
    text.split("\n\n", 1)
    for name in ("format_1.sql", "format_2.sql")
    for text in (Path(__file__).parents[2] / "upgrade" / name).read_text().split("\n-- ")[1:]
)


class OldWorker:
    """Sends the statements of a format 1 or 2 worker on its own connection."""

    def __init__(self, connection):
        self.connection = connection

    def execute(self, name, /, **parameters):
        return sql(self.connection, OLD_STATEMENTS[name], parameters)

    def enqueue(self):
        values = {
            "backend": "default",
            "queue_name": "default",
            "task_path": "tests.support.app.tasks.add",
            "priority": 0,
        }
        others = {"args": "[1, 2]", "kwargs": "{}", "run_after": None, "max_attempts": 5, "notify": "asleep"}
        return self.execute("enqueue", **values, **others)[0][0]

    def claim(self):
        queue_range = {"queue_name": "default", "priority": 0, "floor_at": 0.0, "floor_id": 0}
        [claimed] = self.execute("claim", **queue_range, owner="old:1:a:2:b/1", lease_seconds=60, limit=1)
        return claimed[:2]

    def admit(self):
        with transaction.atomic(using=self.connection.alias):
            lanes = [
                lane for lane, is_ours, _ in self.execute("take checks", since=float("-inf"), limit=200) if is_ours
            ]
            return sorted(row[3] for row in self.execute("admit", lanes=lanes))

    def report(self):
        identity = {"name": "old:1:a", "hostname": "old", "process_id": 1, "backend": "default", "queues": "*"}
        self.execute("report worker", **identity, serves='{"named": [], "excluded": []}', concurrency=4, turned_for=0.0)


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

    def let_in(self):
        os.close(wait_until(self._open, "the task to be at the door"))

    def _open(self):
        with suppress(OSError):  # the task hasn't opened it yet
            return os.open(self._door, os.O_WRONLY | os.O_NONBLOCK)
