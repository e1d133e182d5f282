"""The progress writer for executors without a control loop."""

import threading
from contextlib import closing
from unittest import mock

import psycopg
import pytest

from django_pgqueue.core.job_result import Progress
from django_pgqueue.execution import progress
from django_pgqueue.execution.progress import ProgressWriter
from tests.support.database.rows import locked
from tests.support.helpers import claim_one, row, wait_until
from tests.support.jobs import enqueue
from tests.support.workers.processes import take_over


def writer_and_id():
    job_id = enqueue()
    return ProgressWriter("default", claim_one().claim), job_id


def stored(job_id):
    return (row(job_id, "progress")[0] or {}).get("done")


@pytest.mark.django_db(transaction=True)
def test_a_thread_stores_each_latest_value(monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL_SECONDS", 0.01)
    writer, job_id = writer_and_id()

    for done in (1, 2):
        writer.report(Progress(done, 3, ""))
        wait_until(lambda: stored(job_id) == done)  # noqa: B023

    writer.close()
    assert "pgqueue-progress" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("error", [None, psycopg.OperationalError], ids=["locked", "unavailable"])
def test_a_value_that_could_not_be_stored_is_retried(monkeypatch, error):
    store = mock.Mock(wraps=progress.store_unlocked_progress, side_effect=error)
    monkeypatch.setattr(progress, "store_unlocked_progress", store)
    monkeypatch.setattr(progress, "INTERVAL_SECONDS", 0.01)
    writer, job_id = writer_and_id()

    with closing(writer):
        with locked(job_id):
            writer.report(Progress(1, 2, ""))
            wait_until(lambda: store.call_count > 1)
            assert stored(job_id) is None
        store.side_effect = None

        wait_until(lambda: stored(job_id) == 1)


@pytest.mark.django_db(transaction=True)
def test_values_within_the_interval_are_skipped_but_the_last_is_stored(monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL_SECONDS", 600)
    writer, job_id = writer_and_id()
    writer.report(Progress(0, 10_000, ""))
    wait_until(lambda: stored(job_id) == 0)

    for done in range(1, 10_001):
        writer.report(Progress(done, 10_000, ""))
    assert stored(job_id) == 0
    writer.close()

    assert stored(job_id) == 10_000


@pytest.mark.django_db
def test_in_a_transaction_the_last_value_is_stored_on_the_callers_connection():
    writer, job_id = writer_and_id()

    writer.report(Progress(1, 2, ""))
    assert "pgqueue-progress" not in [thread.name for thread in threading.enumerate()]
    writer.close()

    assert stored(job_id) == 1


@pytest.mark.django_db(transaction=True)
def test_a_lost_claim_writes_nothing():
    writer, job_id = writer_and_id()
    take_over(job_id)

    writer.report(Progress(1, 2, ""))
    writer.close()

    assert stored(job_id) is None


@pytest.mark.django_db
def test_without_a_report_there_is_no_statement(django_assert_num_queries):
    writer, _ = writer_and_id()

    with django_assert_num_queries(0):
        writer.close()
