"""
Races around a COMMIT whose reply is lost, whose process has died, or that falls between two of our statements.

A deferred trigger blocks the COMMIT at a gate, which makes each interleaving deterministic.
"""

import signal
from contextlib import contextmanager

import pytest
from django.db import OperationalError, connection, transaction

from django_pgqueue.core.outcomes import Claim, ErrorRecord, Failed, Released, Retried, Snoozed, Succeeded
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import leases
from django_pgqueue.db.finalize import finalize
from django_pgqueue.models import Job, JobAttempt
from tests.support.app.tasks import nothing
from tests.support.helpers import (
    InThread,
    actor,
    claim_jobs,
    claim_of,
    claim_one,
    job_trigger,
    pid_of,
    row,
    run_sql,
    second_connection,
    sql,
    wait_for_waiter,
    wait_until,
    worker_session,
)
from tests.support.jobs import enqueue, enqueue_jobs

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")
GATE = 4712


class Gate:
    """Blocks the sessions that reach it until it is opened."""

    PASS = (
        "PERFORM set_config('lock_timeout', '0', true);"  # the worker's lock timeout would end the wait
        f" PERFORM pg_advisory_lock_shared({GATE}); PERFORM pg_advisory_unlock_shared({GATE});"
    )

    def __init__(self, holder):
        self._holder = holder
        sql(holder, "SELECT pg_advisory_lock(%s)", [GATE])

    def wait_for_arrival(self):
        wait_for_waiter(pid_of(self._holder))

    def open(self):
        sql(self._holder, "SELECT pg_advisory_unlock_all()")


@contextmanager
def gate_at_commit(status):
    """A gate before the COMMIT of any transaction that sets a job to *status*."""
    with (
        job_trigger(f"IF NEW.status = '{status}' THEN {Gate.PASS} END IF;", at_commit=True),
        second_connection() as holder,
    ):
        gate = Gate(holder)
        try:
            yield gate
        finally:
            gate.open()


def send_commit(connection):
    connection.pgconn.send_query(b"COMMIT")
    connection.pgconn.flush()


@pytest.mark.parametrize(
    ("outcome_of", "status"),
    [
        (lambda claim: Succeeded(claim, "42"), "done"),
        (lambda claim: Failed(claim, ERROR), "failed"),
        (lambda claim: Retried(claim, 60, ERROR), "pending"),
        (lambda claim: Snoozed(claim, 60), "pending"),
    ],
)
def test_retried_outcome_waits_for_its_unanswered_commit_and_is_written_once(outcome_of, status):
    """While the old backend commits, a plain read still sees a running job, so the fenced statement must decide."""
    enqueue()
    claim = claim_of(claim_one())
    with gate_at_commit(status) as gate, actor() as lost, actor() as again:
        lost_pid = pid_of(lost)
        sql(lost, "BEGIN")
        finalize(lost, [outcome_of(claim)])
        send_commit(lost)
        gate.wait_for_arrival()
        lost.pgconn.finish()

        plain_read = row(claim.job_id, "status")
        finalizing = InThread(lambda: finalize(again, [outcome_of(claim)]))
        wait_for_waiter(lost_pid)
        gate.open()
        result = finalizing.result()

    assert plain_read == ("running",)
    assert (result.finalized, result.busy, result.lost) == ([outcome_of(claim)], [], [])
    assert row(claim.job_id, "status", "claim_version") == (status, 1)
    assert JobAttempt.objects.count() == isinstance(outcome_of(claim), Failed | Retried)


def test_retried_release_does_not_affect_the_next_owner():
    """The first release increments the claim version, so the second finds its claim lost."""
    enqueue()
    claim = claim_of(claim_one("A"))
    with gate_at_commit("pending") as gate, actor() as lost, actor() as again:
        lost_pid = pid_of(lost)
        sql(lost, "BEGIN")
        finalize(lost, [Released(claim)])
        send_commit(lost)
        gate.wait_for_arrival()
        lost.pgconn.finish()
        releasing = InThread(lambda: finalize(again, [Released(claim)]))
        wait_for_waiter(lost_pid)
        gate.open()
        result = releasing.result()
    new = claim_one("B")

    assert result.lost == [Released(claim)]
    assert Job.objects.settle([Released(claim)]).lost == [Released(claim)]
    assert row(new.id, "status", "claim_version", "attempts", "claimed_by") == ("running", 3, 1, "B")


def test_claim_is_found_by_its_old_name_only_after_it_commits():
    """Searching once for the rows of an abandoned owner name is therefore not enough."""
    enqueue()
    with gate_at_commit("running") as gate, actor() as lost, worker_session() as again:
        sql(lost, "BEGIN")
        claiming.claim(lost, claiming.due(claiming.scan_queues(lost)), "child/1", 1, 60)
        send_commit(lost)
        gate.wait_for_arrival()
        lost.pgconn.finish()

        def find_owned():
            with again.transaction() as connection:
                return leases.lock_owned(connection, "child/1", [])

        meanwhile = find_owned()
        with again.transaction() as connection:
            claimed_meanwhile = claiming.claim(
                connection, claiming.due(claiming.scan_queues(connection)), "child/2", 1, 60
            )
        gate.open()
        [found] = wait_until(find_owned)

    assert (meanwhile, claimed_meanwhile) == ([], [])
    assert (found.claim_version, found.attempts) == (1, 1)


def test_claim_that_commits_after_its_child_died_is_released(start_worker):
    """The supervisor keeps checking while the server still has a session of the dead child."""
    with gate_at_commit("running") as gate:
        worker = start_worker("--concurrency", "1", LEASE_SECONDS="600").wait_ready()
        dead = worker.child_pid
        job_id = nothing.enqueue().job_id
        gate.wait_for_arrival()
        worker.signal_child(signal.SIGKILL)
        wait_until(lambda: worker.child_pid != dead, "another child")  # the first recovery pass is over
        status_meanwhile = row(job_id, "status")
        gate.open()

        wait_until(lambda: row(job_id, "status") == ("done",), "the job to be done")

    assert status_meanwhile == ("pending",)
    assert row(job_id, "attempts", "claim_version") == (1, 3)
    assert worker.stop() == 0


@pytest.mark.parametrize("level", ["read committed", "repeatable read", "serializable"])
def test_concurrent_renewal_is_no_error_at_any_default_isolation(level):
    """Above Read Committed, finalizing would keep failing with SQLSTATE 40001."""
    enqueue_jobs(3)
    ended, renewed, released = claim_jobs(3)
    with worker_session() as session:
        sql(session.connection, f"SET default_transaction_isolation = '{level}'")
        with session.transaction() as connection:
            sql(connection, "SELECT count(*) FROM django_pgqueue_job")
            assert len(Job.objects.renew([ended, renewed, released])) == 3
            result = finalize(connection, [Succeeded(ended), Released(released)])
            kept = leases.renew(connection, [renewed], 60)

    assert result.finalized == [Succeeded(ended), Released(released)]
    assert kept == {renewed.job_id}


# ---- keys


def test_key_freed_between_the_insert_and_the_lookup_is_taken():
    """The insert conflicts with a live job, the lookup finds none, and the insert is retried."""
    first = nothing.using(job_key="k").enqueue()
    claim = Claim(claim_one().id, 1)
    run_sql(
        "CREATE FUNCTION pgqueue_gate() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$BEGIN IF current_setting('application_name') = 'at the gate' THEN {Gate.PASS} END IF; RETURN NULL; END$$"
    )
    run_sql(
        "CREATE TRIGGER pgqueue_gate AFTER INSERT ON django_pgqueue_job"
        " FOR EACH STATEMENT EXECUTE FUNCTION pgqueue_gate()"
    )

    def enqueue_at_the_gate():
        run_sql("SET application_name = 'at the gate'")
        return nothing.using(job_key="k").enqueue()

    try:
        with second_connection() as holder:
            gate = Gate(holder)
            enqueuing = InThread(enqueue_at_the_gate)
            gate.wait_for_arrival()
            Job.objects.settle([Succeeded(claim)])
            gate.open()
            second = enqueuing.result()
    finally:
        run_sql("DROP TRIGGER pgqueue_gate ON django_pgqueue_job")
        run_sql("DROP FUNCTION pgqueue_gate()")

    assert second.created and second.job_id != first.job_id
    assert row(second.job_id, "status", "job_key") == ("pending", "k")


def test_key_taken_since_the_snapshot_is_an_error_above_read_committed():
    """The result is a retryable SQLSTATE 40001, never a duplicate job."""
    with transaction.atomic():
        run_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        run_sql("SELECT count(*) FROM django_pgqueue_job")
        InThread(lambda: nothing.using(job_key="k").enqueue()).result()

        with pytest.raises(OperationalError) as refused, transaction.atomic():
            nothing.using(job_key="k").enqueue()

    assert refused.value.__cause__.sqlstate == "40001"
    assert connection.connection is not None and Job.objects.count() == 1
