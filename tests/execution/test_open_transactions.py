"""A task that returns with uncommitted writes loses them, so its job fails with an explanation."""

from contextlib import suppress

import pytest
from django.db import DataError, connections, transaction

from django_pgqueue.core.outcomes import Failed, Succeeded
from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import transaction_tasks as tasks
from tests.support.app.models import Mark
from tests.support.app.tasks import ACTS, act
from tests.support.helpers import claim_one, run_sql, wait_until

pytestmark = pytest.mark.django_db(transaction=True)

KINDS = pytest.mark.parametrize("task", [tasks.leave_open, tasks.leave_open_in_a_thread], ids=["sync", "async"])
HOW = pytest.mark.parametrize("how", tasks.LEAVE)


@pytest.fixture
def run(make_slots):
    slots = make_slots(1)

    def run_in_a_slot(task, *args):
        task.enqueue(*args)
        job = claim_one()
        held = InFlightJob(job, job.claim, (), slots.claim_table.add(job.claim), lease_expires_at=float("inf"))
        slots.submit([held])
        wait_until(lambda: held.attempted is not None, "the attempt to end")
        return held.attempted.outcome

    return run_in_a_slot


@KINDS
@HOW
def test_uncommitted_write_fails_and_names_the_open_transaction(run, task, how):
    outcome = run(task, how, "write")

    assert isinstance(outcome, Failed)
    assert outcome.error.class_path == "django_pgqueue.exceptions.TransactionLeftOpen"
    assert how in outcome.error.traceback
    assert not Mark.objects.exists()


@KINDS
@HOW
def test_open_transaction_without_writes_succeeds(run, task, how):
    assert isinstance(run(task, how, "read"), Succeeded)


def test_task_must_commit_its_writes_without_autocommit(run, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "AUTOCOMMIT", False)

    assert isinstance(run(tasks.use_database, "read"), Succeeded)
    outcome = run(tasks.use_database, "write")
    assert "commit() was not called" in outcome.error.traceback


def test_atomic_task_that_leaves_a_nested_block_open_fails(run):
    outcome = run(tasks.enter_another_block)

    assert isinstance(outcome, Failed)
    assert "was entered and not left" in outcome.error.traceback
    assert not Mark.objects.exists()
    assert isinstance(run(tasks.write_atomically), Succeeded)
    assert Mark.objects.count() == 1


def test_task_that_returns_in_a_failed_transaction_fails(run, monkeypatch):
    def ignore_an_error():
        run_sql("BEGIN")
        Mark.objects.create(note="lost")
        with suppress(DataError):
            run_sql("SELECT 1 / 0")

    monkeypatch.setitem(ACTS, "ignore", ignore_an_error)

    assert run(act, "ignore").error.class_path == "django_pgqueue.exceptions.TransactionLeftOpen"


def test_a_block_left_open_on_another_kind_of_database_fails_and_is_rolled_back(run, monkeypatch, tmp_path):
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "other.sqlite3"}
    monkeypatch.setitem(connections.settings, "sqlite", connections.configure_settings({"default": sqlite})["default"])
    tables = []

    def write():
        connections["sqlite"].connect()  # Django's test case forbids an implicit connection to this alias.
        tables.extend(connections["sqlite"].introspection.table_names())
        transaction.atomic(using="sqlite").__enter__()
        connections["sqlite"].cursor().execute("CREATE TABLE lost (id int)")

    monkeypatch.setitem(ACTS, "write", write)

    for _ in range(2):
        assert "'sqlite' was entered and not left" in run(act, "write").error.traceback
    assert tables == []
