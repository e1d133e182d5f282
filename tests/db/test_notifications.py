"""Which statements notify sleeping workers: when, once for each queue, and what a worker finds that was not told."""

import json
from contextlib import contextmanager

import pytest
from django.db import transaction

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Failed, Released, Retried, Snoozed, Succeeded
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.models import Job
from tests.support.helpers import (
    PATIENCE_SECONDS,
    claim_jobs,
    claim_one,
    enqueue,
    enqueue_jobs,
    expire_lease,
    fall_asleep,
    make_due,
    second_connection,
    sql,
)

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")


@contextmanager
def listening(*, asleep=True):
    """Yield a function that returns the payloads committed since its last call, to a worker that is *asleep* or not."""
    with second_connection() as sender, second_connection() as wrapper:
        listener = wrapper.connection
        listener.execute(f"LISTEN {CHANNEL}")
        if asleep:
            fall_asleep(wrapper)

        def heard():
            sql(sender, "SELECT pg_notify(%s, '(the end)')", [CHANNEL])
            payloads = []
            for notification in listener.notifies(timeout=PATIENCE_SECONDS):
                if notification.payload == "(the end)":
                    return sorted(payloads)
                payloads.append(notification.payload)
            raise AssertionError("the notification at the end did not come")

        yield heard


def test_a_notification_comes_with_the_commit_and_names_the_queue_and_nothing_else():
    with listening() as heard:
        with transaction.atomic():
            enqueue(queue_name="mail", args=json.dumps(["secret"]))
            before = heard()
        after = heard()

    assert (before, after) == ([], ["mail"])


def test_an_enqueue_that_is_rolled_back_wakes_nobody():
    """The outer block, or a savepoint alone."""
    with listening() as heard:
        with transaction.atomic():
            enqueue(queue_name="kept")
            with transaction.atomic():
                enqueue(queue_name="savepoint")
                transaction.set_rollback(True)
        with transaction.atomic():
            enqueue(queue_name="rolled back")
            transaction.set_rollback(True)

        assert heard() == ["kept"]


def test_a_transaction_notifies_once_for_each_queue_however_many_jobs_it_enqueues():
    with listening() as heard:
        with transaction.atomic():
            for n in range(200):
                enqueue(queue_name=f"queue {n % 2}")
            enqueue_jobs(300, queue_name="queue 2")

        assert heard() == ["queue 0", "queue 1", "queue 2"]


def test_large_arguments_and_long_names_fit_into_a_notification():
    name = "𝄞" * 128
    with listening() as heard:
        enqueue(args=json.dumps(["x" * 1_000_000]), queue_name=name)
        enqueue_jobs(2000, queue_name="many")

        assert heard() == ["many", name]
    assert Job.objects.count() == 2001


@pytest.mark.parametrize(("asleep", "told"), [(True, ["default"]), (False, [])])
def test_claims_renewals_and_endings_wake_nobody_and_retries_who_sleeps(asleep, told):
    """NOTIFY takes a lock on the whole database at commit."""
    with listening(asleep=asleep) as heard:
        enqueue_jobs(6)
        enqueued = heard()
        claims = claim_jobs(6)
        Job.objects.renew(claims)
        settlement = Job.objects.settle([Succeeded(claims[0]), Succeeded(claims[1], "1"), Failed(claims[3], ERROR)])
        deleted = Job.objects.all().prune(0)
        lost = Job.objects.settle([Released(Claim(claims[5].job_id, 99)), Released(Claim(0, 1), started=True)]).lost
        requeued = Job.objects.filter(status="done").requeue()

        endings = heard()
        Job.objects.settle([Retried(claims[2], 10, ERROR)])
        retried = heard()
        Job.objects.settle([Snoozed(claims[5], 10)])
        snoozed = heard()
        expire_lease(claims[4].job_id)
        recovered = Job.objects.recover()
        recovery = heard()

    assert (len(settlement.finalized), len(recovered), deleted, len(lost), any(requeued)) == (3, 1, 2, 2, False)
    assert endings == []
    assert (enqueued, retried, snoozed, recovery) == (told, told, told, told)


def test_what_becomes_available_again_wakes_each_queue_once():
    """A job given back, a dead letter given fresh attempts, a held one let go."""
    for queue_name in ("a", "b"):
        enqueue_jobs(5, queue_name=queue_name)
    with listening() as heard:
        Job.objects.release(claim_jobs(10))
        released = heard()
        Job.objects.settle([Released(claim, started=True) for claim in claim_jobs(10)])
        interrupted = heard()
        Job.objects.settle([Failed(claim, ERROR) for claim in claim_jobs(10)])
        failed = heard()
        one = Job.objects.filter(queue_name="a").first()
        one.requeue()
        requeued_one = heard()
        Job.objects.all().requeue()
        requeued_rest = heard()
        Job.objects.all().hold()
        held = heard()
        Job.objects.all().unhold()
        unheld = heard()

    assert (released, interrupted, failed, held, unheld) == (["a", "b"], ["a", "b"], [], [], ["a", "b"])
    assert (requeued_one, requeued_rest) == (["a"], ["a", "b"])


def test_a_claim_decides_and_not_the_notification():
    """Whoever is woken finds the job, or finds that another was faster; both are well."""
    with listening() as heard:
        job_id = enqueue()
        assert heard() == ["default"]
        first, second = Job.objects.claim("A"), Job.objects.claim("B")

    assert ([job.id for job in first], second) == ([job_id], [])


def test_a_job_whose_notification_nobody_heard_is_found_by_asking():
    """Polling alone is correct."""
    job_id = enqueue()
    make_due(job_id)

    assert claim_one().id == job_id
