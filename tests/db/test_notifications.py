"""Which statements notify sleeping workers and when, and that polling finds jobs without a notification."""

import json
from contextlib import contextmanager

import pytest
from django.db import transaction

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Failed, Released, Retried, Snoozed, Succeeded
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.db.limits import admission
from django_pgqueue.db.worker_locks import KEYS_SQL
from django_pgqueue.models import Job, JobDependency
from django_pgqueue.overrides import override_limit
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.helpers import (
    PATIENCE_SECONDS,
    claim_jobs,
    claim_one,
    expire_lease,
    fall_asleep,
    make_due,
    run_sql,
    second_connection,
    sql,
)
from tests.support.jobs import enqueue, enqueue_jobs, insert

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")


@contextmanager
def listening(*, asleep=True):
    """Yield a function that returns the payloads received since its last call, by a worker that is *asleep* or not."""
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


def test_notification_is_sent_on_commit_with_only_the_queue_name():
    with listening() as heard:
        with transaction.atomic():
            enqueue(queue_name="mail", args=json.dumps(["secret"]))
            before = heard()
        after = heard()

    assert (before, after) == ([], ["mail"])


def test_an_override_notifies_a_queue_in_which_its_group_has_unfinished_jobs():
    insert("done", lane="limit:a", lane_limit=1, queue_name="old")
    insert("blocked", lane="limit:b", lane_limit=1, queue_name="other")
    insert("running", lane="limit:a", lane_limit=1, queue_name="mail")

    with listening() as heard:
        override_limit("limit:a", max_running=2)

        assert heard() == ["mail"]


def test_rolled_back_enqueue_does_not_notify():
    """Whether the transaction or only a savepoint is rolled back."""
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


@pytest.mark.parametrize(("asleep", "expected"), [(True, ["default"]), (False, [])])
def test_retries_notify_but_claims_renewals_and_final_outcomes_do_not(asleep, expected):
    """NOTIFY takes a database-wide lock at commit."""
    with listening(asleep=asleep) as heard:
        enqueue_jobs(6)
        enqueued = heard()
        claims = claim_jobs(6)
        Job.objects.renew(claims)
        result = Job.objects.settle([Succeeded(claims[0]), Succeeded(claims[1], "1"), Failed(claims[3], ERROR)])
        deleted = Job.objects.all().prune(0)
        lost = Job.objects.settle([Released(Claim(claims[5].job_id, 99)), Released(Claim(0, 1), started=True)]).lost
        requeued = Job.objects.filter(status="done").requeue()

        final_outcomes = heard()
        Job.objects.settle([Retried(claims[2], 10, ERROR)])
        retried = heard()
        Job.objects.settle([Snoozed(claims[5], 10)])
        snoozed = heard()
        expire_lease(claims[4].job_id)
        recovered = Job.objects.recover()
        recovery = heard()

    assert (len(result.finalized), len(recovered), deleted, len(lost), requeued.changed) == (3, 1, 2, 2, 0)
    assert final_outcomes == []
    assert (enqueued, retried, snoozed, recovery) == (expected, expected, expected, expected)


def test_jobs_that_become_pending_again_notify_each_queue_once():
    """After a release, a requeue or an unhold."""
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


def test_notification_does_not_guarantee_a_job():
    """A notified worker either claims the job or finds that another was faster."""
    with listening() as heard:
        job_id = enqueue()
        assert heard() == ["default"]
        first, second = Job.objects.claim("A"), Job.objects.claim("B")

    assert ([job.id for job in first], second) == ([job_id], [])


def test_polling_finds_a_job_whose_notification_was_missed():
    """Polling alone is correct."""
    job_id = enqueue()
    make_due(job_id)

    assert claim_one().id == job_id


def end_a_job(**columns):
    job_id = insert("running", **columns)
    return lambda: Job.objects.settle([Succeeded(Claim(job_id, 1))])


def end_the_holder_of_a_deferred_call():
    end_it = end_a_job(job_key="held")
    enqueue(job_key="held", if_exists="replace")
    return end_it


def fail_a_job_with_a_handler():
    job_id = insert(
        "running", on_dead_letter={"task_path": "a.b", "queue_name": "default", "priority": 0, "max_attempts": 1}
    )
    return lambda: Job.objects.settle([Failed(Claim(job_id, 1), ERROR)])


def enqueue_in_sql(run_after=None):
    run_sql("SELECT pgqueue_enqueue('a.b', run_after => %s)", [run_after])


@pytest.mark.parametrize("serves", ["all queues", "its queue", None])
def test_stored_functions_notify_only_a_worker_that_is_asleep(serves):
    changes = {
        "enqueue": enqueue,
        "enqueue in SQL": enqueue_in_sql,
        "deferred call": end_the_holder_of_a_deferred_call(),
        "handler": fail_a_job_with_a_handler(),
        "group": end_a_job(lane="order:a"),
        "dependency": end_a_job(is_watched=True),
    }
    with listening(asleep=serves == "all queues") as heard, second_connection() as worker:
        if serves == "its queue":
            fall_asleep(worker, run_sql(KEYS_SQL, {"queue_names": ["default"]})[0][0])

        for name, change in changes.items():
            change()
            assert heard() == (["default"] if serves else []), name


def test_changes_that_give_a_sleeping_worker_nothing_to_do_do_not_notify():
    insert(job_key="later", available_at=from_now(HOUR))
    insert("running", max_attempts=1, lease_until=ago(60))
    done, held = insert("done", lane="order:a"), insert("held", lane="order:a")
    end_it = end_a_job(lane="order:b")

    with listening() as heard:
        enqueue_in_sql(run_after=from_now(24 * HOUR))
        with transaction.atomic():
            enqueue(job_key="later")
        Job.objects.recover()
        Job.objects.filter(pk=done).delete()
        insert("blocked", lane="order:a")  # an enqueue notifies by itself
        JobDependency.objects.create(job_id=held, depends_on_id=done)
        run_sql(admission.SESSION_WILL_CHECK_SQL)
        end_it()

        assert heard() == []


def test_a_due_job_is_announced_beside_one_for_tomorrow():
    insert("held")
    insert("held", available_at=from_now(24 * HOUR))

    with listening() as heard:
        Job.objects.all().unhold()

        assert heard() == ["default"]


def test_a_queue_with_only_jobs_for_tomorrow_is_not_announced_with_another():
    insert("held", queue_name="today")
    insert("held", queue_name="tomorrow", available_at=from_now(24 * HOUR))

    with listening() as heard:
        Job.objects.all().unhold()

        assert heard() == ["today"]


def test_a_worker_that_sleeps_on_another_schemas_table_causes_no_notification():
    with listening(asleep=False) as heard, second_connection() as worker:
        sql(worker, "CREATE TEMP TABLE django_pgqueue_job ()")
        fall_asleep(worker)

        enqueue()
        sql(worker, "DROP TABLE pg_temp.django_pgqueue_job")

        assert heard() == []
