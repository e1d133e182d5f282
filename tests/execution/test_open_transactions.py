"""A task that returns with a transaction open has lost what it wrote there: its job fails and says so."""

import pytest
from django.db import connections

from django_pgqueue.core.outcomes import Failed, Succeeded
from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import transaction_tasks as tasks
from tests.support.app.models import Mark
from tests.support.helpers import claim_one, wait_until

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
def test_a_task_that_has_written_in_it_fails_and_is_told_what_was_left_open(run, task, how):
    outcome = run(task, how, "write")

    assert isinstance(outcome, Failed)
    assert outcome.error.class_path == "django_pgqueue.exceptions.TransactionLeftOpen"
    assert how in outcome.error.traceback
    assert not Mark.objects.exists()


@KINDS
@HOW
def test_a_task_that_has_only_read_in_it_is_done(run, task, how):
    assert isinstance(run(task, how, "read"), Succeeded)


def test_without_autocommit_a_task_has_to_commit_what_it_writes(run, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "AUTOCOMMIT", False)

    assert isinstance(run(tasks.use_database, "read"), Succeeded)
    outcome = run(tasks.use_database, "write")
    assert "commit() was not called" in outcome.error.traceback


def test_an_atomic_task_that_leaves_a_block_of_its_own_open_fails(run):
    outcome = run(tasks.enter_another_block)

    assert isinstance(outcome, Failed)
    assert "was entered and not left" in outcome.error.traceback
    assert not Mark.objects.exists()
    assert isinstance(run(tasks.write_atomically), Succeeded)
    assert Mark.objects.count() == 1
