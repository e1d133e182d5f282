"""While an atomic task's ``on_commit()`` callbacks run, its job is done, so the supervisor can't renew the claim."""

import threading

import pytest
from django.db import transaction

from tests.support.app import tasks
from tests.support.helpers import PATIENCE_SECONDS, row
from tests.support.workers.slots import ended


@pytest.mark.django_db(transaction=True)
def test_an_atomic_task_with_a_slow_callback_is_not_taken_for_lost(make_driver, make_slots, monkeypatch, caplog):
    has_started, may_end = threading.Event(), threading.Event()

    def callback():
        has_started.set()
        may_end.wait(PATIENCE_SECONDS)

    monkeypatch.setitem(tasks.ACTS, "commit", lambda: transaction.on_commit(callback))
    tasks.act_atomically.enqueue("commit")
    driver = make_driver()
    driver.run_until(lambda: driver.claims_in_flight)
    job = driver.slots.take()
    make_slots(1).submit([job])
    assert has_started.wait(PATIENCE_SECONDS)

    driver.lose(job.claim)
    driver.run_once()
    may_end.set()

    assert ended(job).is_finalized and row(job.row.id, "status") == ("done",)
    assert not job.is_lost and "is lost" not in caplog.text
