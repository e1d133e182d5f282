"""On Django's immediate backend, an atomic task commits or rolls back as it does in a worker."""

import pytest
from django.db import transaction

from tests.support.app import tasks
from tests.support.app.models import Mark


def run(action, task=tasks.act_atomically):
    tasks.ACTS["transfer"] = action
    return task.using(backend="immediate").enqueue("transfer")


def debit_and_fail():
    Mark.objects.create(note="debit")
    raise KeyError


def notes():
    return [mark.note for mark in Mark.objects.order_by("pk")]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("task", "kept"), [(tasks.act_atomically, []), (tasks.act, ["debit"])], ids=["atomic", "plain"]
)
def test_only_an_atomic_task_is_rolled_back(task, kept):
    assert (run(debit_and_fail, task).status, notes()) == ("FAILED", kept)


@pytest.mark.django_db
def test_the_callers_writes_are_kept():
    Mark.objects.create(note="caller")

    assert (run(debit_and_fail).status, notes()) == ("FAILED", ["caller"])


@pytest.mark.django_db(transaction=True)
def test_a_callback_cannot_fail_a_task_that_has_committed(caplog):
    def transfer():
        transaction.on_commit(lambda: 1 / 0)
        return Mark.objects.create(note="debit").note

    assert (run(transfer).return_value, notes()) == ("debit", ["debit"])
    assert "ZeroDivisionError" in caplog.text


def test_a_task_without_queries_runs_in_a_test_that_forbids_them():
    assert run(lambda: 7).return_value == 7
