"""The buffer of outcomes that a control loop has yet to write."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_pgqueue.core.counters import Counts
from django_pgqueue.core.outcomes import Cancelled, Claim, ErrorRecord, Failed, FinalizeResult, Snoozed, Succeeded
from django_pgqueue.db.finalize import _statements_for
from django_pgqueue.worker.child.completion import MAX_SINGLE_STATEMENT_OUTCOMES, OutcomeBuffer
from django_pgqueue.worker.child.in_flight import InFlightJobs
from tests.support.app import tasks
from tests.support.helpers import claim_one, job_trigger, row, wait_until
from tests.support.jobs import enqueue

ERROR = ErrorRecord.plain(ValueError, "no")


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ([], True),
        ([Failed(Claim(1, 1), ERROR)], True),
        ([Succeeded(Claim(number, 1)) for number in range(MAX_SINGLE_STATEMENT_OUTCOMES)], True),
        ([Succeeded(Claim(1, 1)), Succeeded(Claim(2, 1), '"perhaps millions of characters"')], False),
        ([Succeeded(Claim(1, 1)), Snoozed(Claim(2, 1), 1.0)], False),
    ],
    ids=["none", "one", "a few successes", "one with a result", "of two kinds"],
)
def test_is_one_statement(outcomes, expected):
    """A single statement needs no explicit transaction."""
    outcome_buffer = OutcomeBuffer(None)
    outcome_buffer.add(outcomes)

    assert outcome_buffer.is_one_statement is expected
    assert not expected or len(_statements_for(outcomes, FinalizeResult())) <= 1


@pytest.mark.django_db(transaction=True)
def test_a_job_that_expires_before_its_slot_starts_it_is_counted_only_as_expired(make_driver):
    driver = make_driver()
    job_id = enqueue(expires_at=timezone.now() - timedelta(seconds=1))
    driver.run_until(lambda: driver.ids_in_flight)
    stats = driver.child._stats_sender.stats
    driver.child._stats_sender.send_due = lambda: None

    driver.run_next()
    driver.run_until(lambda: not driver.ids_in_flight)

    assert row(job_id, "status", "cancel_reason") == ("cancelled", "expired")
    assert stats.of("default", "tests.support.app.tasks.add") == Counts(expired=1)


@pytest.mark.django_db(transaction=True)
def test_a_job_that_its_task_cancels_is_counted_only_as_cancelled(make_driver):
    driver = make_driver()
    enqueue()
    driver.run_until(lambda: driver.ids_in_flight)
    stats = driver.child._stats_sender.stats
    driver.child._stats_sender.send_due = lambda: None

    driver.finish(1, lambda claim: Cancelled(claim, ERROR))
    driver.run_until(lambda: not driver.ids_in_flight)

    assert stats.of("default", "tests.support.app.tasks.add") == Counts(cancelled=1)


@pytest.mark.django_db(transaction=True)
def test_a_refused_outcome_is_logged_with_the_reason_and_fails_the_job(make_driver, caplog):
    driver = make_driver()
    job_id = enqueue()
    driver.run_until(lambda: driver.ids_in_flight)

    with job_trigger("IF NEW.status = 'done' THEN RAISE 'not on a Sunday'; END IF;"):
        driver.finish(1)
        driver.run_until(lambda: not driver.ids_in_flight)

    assert row(job_id, "status") == ("failed",)
    assert f"The database refused the outcome of job {job_id}: not on a Sunday" in caplog.text


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("task", "count"), [(tasks.act, 1), (tasks.act_atomically, 0)], ids=["plain", "atomic"])
def test_a_success_is_unrecorded_unless_its_task_has_committed_it(make_slots, monkeypatch, task, count):
    slots = make_slots(1)
    jobs = InFlightJobs(slots, slots.claim_table)
    monkeypatch.setitem(tasks.ACTS, "succeed", int)
    task.enqueue("succeed")

    slots.submit(jobs.publish([claim_one()], {}, float("inf")))

    wait_until(lambda: not jobs.unfinished(), "the attempt to end")
    assert len(jobs.unrecorded_successes()) == count
