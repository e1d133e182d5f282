"""Many concurrent workers on one table, some of which lose their connections."""

import random

import psycopg
import pytest

from django_pgqueue.core.outcomes import ErrorRecord, Failed, Released, Retried, Succeeded
from django_pgqueue.core.serialization import EncodedCall
from django_pgqueue.core.states import AttemptOutcome
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import enqueue as enqueueing
from django_pgqueue.db import leases, pruning
from django_pgqueue.db.controls import actions
from django_pgqueue.db.finalize import finalize
from django_pgqueue.models import Job, JobAttempt
from tests.support.helpers import (
    InThread,
    actor,
    claim_of,
    claim_one,
    expire_lease,
    pid_of,
    row,
    run_sql,
    sql,
    wait_until,
    worker_session,
)
from tests.support.jobs import enqueue, enqueue_jobs, new_job

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")


def claim_on(connection, limit, owner):
    ranges = claiming.due(claiming.scan_queues(connection))
    return claiming.claim(connection, ranges, owner, limit, 60)


# ---- many workers


@pytest.mark.parametrize("level", ["read committed", "serializable"])
def test_many_workers_run_every_job_exactly_once(level):
    """No claim is lost or duplicated, and no worker fails."""
    ids = enqueue_jobs(150) + enqueue_jobs(150, priority=3) + enqueue_jobs(100, queue_name="other")
    ran = []

    def work(owner):
        outcomes, lost = [], []
        with worker_session() as session:
            session.connection.execute(f"SET default_transaction_isolation = '{level}'")
            while True:
                with session.transaction() as connection:
                    result = finalize(connection, outcomes)
                    jobs = claim_on(connection, 7, owner)
                lost += result.lost + result.busy
                if not jobs and not outcomes and Job.objects.filter(status="done").count() == len(ids):
                    return lost
                ran.extend(job.id for job in jobs)
                outcomes = [Succeeded(claim_of(job), str(job.id) if job.id % 2 else None) for job in jobs]

    workers = [InThread(lambda n=n: work(f"worker {n}")) for n in range(4)]
    lost = [worker.result() for worker in workers]

    assert lost == [[], [], [], []]
    assert sorted(ran) == sorted(ids)
    assert set(Job.objects.values_list("status", "attempts", "claim_version")) == {("done", 1, 1)}
    assert JobAttempt.objects.count() == 0


@pytest.mark.system
def test_concurrent_operations_never_deadlock_or_lose_a_job():
    """Every statement skips locked rows or locks in id order."""
    claims_held, iterations = {}, 40

    def patiently(call):
        with actor() as connection:
            for iteration in range(iterations):
                with connection.transaction():
                    call(connection, iteration)

    def work(connection, iteration):
        jobs = claim_on(connection, 20, "worker")
        for job in jobs:
            claims_held[claim_of(job)] = None
        outcomes = []
        for claim in random.Random(iteration).sample(list(claims_held), min(len(claims_held), 25)):
            claims_held.pop(claim, None)
            kind = (claim.job_id + claim.version) % 6
            outcomes.append(
                [
                    Succeeded(claim),
                    Succeeded(claim, "1"),
                    Retried(claim, 0, ERROR),
                    Failed(claim, ERROR),
                    Released(claim),
                    Released(claim, started=True),
                ][kind]
            )
        finalize(connection, outcomes)

    def renew(connection, iteration):
        leases.renew(connection, list(claims_held), 60)

    def enqueue_some(connection, iteration):
        enqueueing.insert_jobs(connection, new_job(priority=iteration % 3), [EncodedCall("[]", "{}")] * 10)

    def recover(connection, iteration):
        connection.execute(
            "UPDATE django_pgqueue_job SET lease_until = clock_timestamp() - interval '1 s' WHERE id IN ("
            " SELECT id FROM django_pgqueue_job WHERE status = 'running' AND id %% 7 = %s FOR UPDATE SKIP LOCKED)",
            [iteration % 7],
        )
        jobs = leases.lock_expired(connection, 10)
        leases.recover(connection, jobs, [0.0] * len(jobs), AttemptOutcome.LOST, "a.B", "m")

    def requeue(connection, iteration):
        ids = [job_id for (job_id,) in sql(connection, "SELECT id FROM django_pgqueue_job WHERE status = 'failed'")]
        random.Random(iteration).shuffle(ids)
        actions.requeue(connection, ids)

    def prune(connection, iteration):
        pruned.append(pruning.prune(connection, 0, 0.0, 100).deleted)

    pruned = []
    verbs = [work, work, renew, renew, enqueue_some, recover, requeue, prune, prune]
    actors = [InThread(lambda verb=verb: patiently(verb)) for verb in verbs]
    for each in actors:
        each.result()

    assert Job.objects.count() + sum(pruned) == 10 * iterations
    ended = JobAttempt.objects.values_list("job", "claim_version")
    assert len(set(ended)) == len(ended)


# ---- lost connections


def test_claim_with_a_lost_commit_response_is_not_renewed():
    """A renewal lists claims, not owners, so the lease expires and the job is recovered."""
    enqueue_jobs(2)
    with worker_session() as child, worker_session() as supervisor:
        with child.transaction() as connection:
            [known] = claim_on(connection, 1, "child/1")
        sql(child.connection, "BEGIN")
        [unknown] = claim_on(child.connection, 1, "child/1")
        child.connection.pgconn.send_query(b"COMMIT")
        child.connection.pgconn.flush()
        child.connection.pgconn.finish()
        wait_until(lambda: Job.objects.filter(status="running").count() == 2)
        for job in (known, unknown):
            expire_lease(job.id)

        with supervisor.transaction() as connection:
            renewed = leases.renew(connection, [claim_of(known)], 60)
        recovered = Job.objects.recover()

    assert renewed == {known.id}
    assert [job.id for job in recovered] == [unknown.id]
    assert row(known.id, "status") == ("running",)


def test_worker_killed_before_commit_has_finalized_nothing():
    """The job is unchanged, and its lease will expire."""
    enqueue()
    claim = claim_of(claim_one())
    with actor() as dead:
        sql(dead, "BEGIN")
        finalize(dead, [Succeeded(claim)])
        backend = pid_of(dead)
        run_sql("SELECT pg_terminate_backend(%s)", [backend])
        with pytest.raises(psycopg.OperationalError):
            sql(dead, "COMMIT")

    assert row(claim.job_id, "status", "claim_version") == ("running", 1)
    assert Job.objects.settle([Succeeded(claim)]).finalized == [Succeeded(claim)]
