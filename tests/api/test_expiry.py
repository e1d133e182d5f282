"""Jobs that must not start after a given time."""

from datetime import timedelta

import pytest
from django.db import connection
from django.utils import timezone

from django_pgqueue.core.outcomes import Expired, Retried, Succeeded
from django_pgqueue.db import effects, expiry, pruning
from django_pgqueue.execution import attempt
from django_pgqueue.models import Effect, Job
from django_pgqueue.problems import find_problems
from django_pgqueue.testing import run_jobs
from tests.support.app import option_tasks as tasks
from tests.support.app.cancel_tasks import transfer
from tests.support.helpers import claim_one, row

pytestmark = pytest.mark.django_db

EXPIRED = ("cancelled", "expired", 0)


def expire(*results):
    ids = [getattr(result, "id", result) for result in results]
    Job.objects.filter(pk__in=ids).update(expires_at=timezone.now() - timedelta(seconds=1))


def state(result):
    return row(getattr(result, "id", result), "status", "cancel_reason", "attempts")


def test_a_duration_counts_from_when_the_job_is_due():
    ids = [
        tasks.expiring.enqueue().id,
        tasks.expiring.using(run_after="1h").enqueue().id,
        *tasks.expiring.using(run_after=timezone.now() + timedelta(days=1)).enqueue_many([[]]),
        tasks.expiring.using(job_key="k", if_exists="debounce", delay=600, max_delay=900).enqueue().id,
    ]

    for job_id in ids:
        expires_at, available_at = row(job_id, "expires_at", "available_at")
        assert round((expires_at - available_at).total_seconds(), -1) == 300


@pytest.mark.parametrize("task", [tasks.mirror, tasks.aecho, tasks.atomic_echo], ids=["sync", "async", "atomic"])
def test_an_expired_job_never_starts(task):
    late = task.using(expires=timezone.now() - timedelta(seconds=1)).enqueue(1)
    timely = task.using(expires=3_600).enqueue(2)

    run_jobs()

    late.refresh()
    assert state(late) == EXPIRED
    assert (late.status, late.cancel_reason, late.started_at, late.errors) == ("FAILED", "expired", None, [])
    assert state(timely) == ("done", None, 1)


def test_a_prefetched_job_expires_while_it_waits_for_a_slot(monkeypatch):
    tasks.expiring.enqueue()
    job = claim_one()
    now = attempt.time.monotonic()

    monkeypatch.setattr(attempt.time, "monotonic", lambda: now + 200)
    assert type(attempt.run(job, None).outcome) is Succeeded
    monkeypatch.setattr(attempt.time, "monotonic", lambda: now + 301)
    assert type(attempt.run(job, None).outcome) is Expired


def test_a_running_job_finishes_but_is_not_retried_after_it_has_expired():
    result = tasks.step.using(expires=60, max_attempts=3).enqueue(fails=True)
    job = claim_one()
    Job.objects.update(expires_at=timezone.now())

    assert expiry.expire_due(connection, 10) == set()
    outcome = attempt.run(job, 0).outcome
    assert type(outcome) is Retried
    Job.objects.settle([outcome])
    run_jobs()

    assert state(result) == ("cancelled", "expired", 1)


def test_the_next_job_of_an_order_starts_at_once():
    ordered = tasks.expiring.using(order_key="k")
    first, second = ordered.enqueue(), ordered.enqueue()
    expire(first)

    Job.objects.settle([attempt.run(claim_one(), None).outcome])

    assert state(first) == EXPIRED
    assert claim_one().id == second.job_id


def test_waiting_jobs_are_expired_in_any_status():
    scheduled = tasks.expiring.using(run_after="1d").enqueue()
    blocked = tasks.expiring.using(order_key="k").enqueue()
    held = tasks.expiring.enqueue()
    dependent = tasks.expiring.using(depends_on=held).enqueue()
    timely = tasks.expiring.enqueue()
    Job.objects.filter(pk=held.id).hold()
    expire(scheduled, blocked, held, dependent)

    assert len(expiry.expire_due(connection, 10)) == 4

    assert [state(result) for result in (scheduled, blocked, held, dependent)] == [EXPIRED] * 4
    assert state(timely) == ("pending", None, 0)


@pytest.mark.parametrize("is_claimed", [False, True])
@pytest.mark.parametrize("how", ["keep", "error", "bulk"])
def test_an_expired_job_frees_its_key_without_a_worker(how, is_claimed):
    old = tasks.expiring.using(job_key="k").enqueue()
    kept = tasks.expiring.using(job_key="other", run_after=60).enqueue()
    expire(old)
    if is_claimed:
        claim_one()

    if how == "bulk":
        new, same, other = tasks.expiring.enqueue_many([[]] * 3, job_keys=["k", "k", "other"])
        assert (same, other) == (new, kept.id)
    else:
        new = tasks.expiring.using(job_key="k", if_exists=how).enqueue()

    assert (state(old), state(new)) == (EXPIRED, ("pending", None, 0))


def test_expired_jobs_are_pruned_like_done_ones():
    expired, cancelled = tasks.expiring.enqueue(), tasks.expiring.enqueue()
    Job.objects.filter(pk=cancelled.job_id).cancel()
    expire(expired)
    run_jobs()

    pruning.prune(connection, 0, 0, 100)

    assert Job.objects.get().pk == cancelled.job_id


@pytest.mark.parametrize("is_held", [True, False], ids=["held", "before its retry"])
def test_expiry_does_not_hide_an_unknown_effect(is_held):
    first, second = (transfer.using(job_key=str(number)).enqueue(number) for number in (1, 2))
    run_jobs()
    if is_held:
        Job.objects.filter(pk=first.id).run_now()
        run_jobs()

    expire(first)
    assert transfer.using(job_key="1").enqueue(1).id == first.id
    Job.objects.filter(pk=first.id).run_now()
    run_jobs()

    assert (state(first), state(second)) == (("held", None, 1), ("blocked", None, 0))
    assert "unanswered_effect" in [problem.kind for problem in find_problems()]
    assert expiry.overdue(connection, 0) is None

    effects.not_happened(connection, *Effect.objects.values_list("key", "token").get())
    run_jobs()
    assert (state(first), state(second)) == (("cancelled", "expired", 1), ("done", None, 1))
