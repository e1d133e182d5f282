"""Snooze: the job runs again later without using an attempt."""

import time
from datetime import timedelta

import pytest
from django.utils.http import http_date

from django_pgqueue import Retry, Snooze
from django_pgqueue.core.outcomes import MAX_SNOOZES, Snoozed
from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import ACTS, act, snooze
from tests.support.helpers import claim_of, claim_one, make_due, row
from tests.support.jobs import enqueue

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(("delay", "seconds"), [(90, 90), (0.5, 0.5), (timedelta(hours=2), 7200), (-5, 0)])
def test_snoozed_job_is_delayed_and_keeps_attempts(delay, seconds):
    job_id = enqueue()
    claim = claim_of(claim_one())

    finalized = Job.objects.settle([Snoozed(claim, max(seconds, 0))]).finalized

    assert len(finalized) == 1
    job = Job.objects.get(pk=job_id)
    assert (job.status, job.attempts, job.snoozes, job.lease_until) == ("pending", 0, 1, None)
    waited = (job.available_at - job.claimed_at).total_seconds()
    assert seconds <= waited < seconds + 60
    assert not JobAttempt.objects.exists()


def test_snoozing_task_runs_again_when_due():
    job_id = snooze.enqueue(3_600).job_id

    for times in (1, 2, 3):
        [result] = run_jobs()
        assert (result.status, result.attempts, result.errors) == ("READY", 0, [])
        assert row(job_id, "attempts", "snoozes") == (0, times)
        assert run_jobs() == []
        make_due(job_id)


def test_job_fails_after_max_snoozes(caplog):
    job_id = snooze.enqueue(0).job_id
    Job.objects.filter(pk=job_id).update(snoozes=MAX_SNOOZES)

    run_jobs()

    assert row(job_id, "status", "attempts") == ("failed", 1)
    assert "Snooze" in row(job_id, "last_error")[0]


def test_requeue_resets_snooze_count():
    job_id = snooze.enqueue(3_600).job_id
    Job.objects.filter(pk=job_id).update(snoozes=MAX_SNOOZES)
    run_jobs()

    Job.objects.filter(pk=job_id).requeue()
    run_jobs()

    assert row(job_id, "status", "snoozes") == ("pending", 1)


@pytest.mark.parametrize("delay", ["soon", None, float("nan")])
def test_invalid_delay_is_logged_and_uses_no_attempt(delay, caplog):
    job_id = snooze.enqueue("soon" if delay == "soon" else None if delay is None else "nan").job_id

    run_jobs()

    assert row(job_id, "status", "attempts") == ("pending", 0)
    assert "Using the default delay" in caplog.text


IN_AN_HOUR = {
    "seconds": lambda: "3600",
    "date": lambda: http_date(time.time() + 3600),
    "obsolete date": lambda: time.asctime(time.gmtime(time.time() + 3600)),
    "bytes": lambda: http_date(time.time() + 3600).encode(),
}


@pytest.mark.parametrize("decision", [Retry, Snooze])
@pytest.mark.parametrize("header", IN_AN_HOUR.values(), ids=IN_AN_HOUR)
def test_the_delay_may_be_a_retry_after_header(decision, header):
    def call_provider():
        raise decision(header())

    ACTS["call provider"] = call_provider
    act.enqueue("call provider")

    run_jobs()

    job = Job.objects.get()
    assert (job.status, round((job.available_at - job.created_at) / timedelta(minutes=10))) == ("pending", 6)
