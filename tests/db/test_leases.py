"""Leases are renewed only for the exact claim, and only jobs whose claim has been abandoned are recovered."""

from datetime import timedelta

import pytest
from django.db import connection, connections, transaction
from django.utils import timezone

from django_pgqueue.core import backoff
from django_pgqueue.core.outcomes import Claim, Succeeded, get_class_path
from django_pgqueue.core.states import AttemptOutcome
from django_pgqueue.db import leases
from django_pgqueue.db.finalize import finalize
from django_pgqueue.exceptions import ClaimExpired, WorkerCrashed
from django_pgqueue.models import Job, JobAttempt
from tests.support.database.rows import HOUR, ago
from tests.support.helpers import (
    InThread,
    actor,
    claim_jobs,
    claim_of,
    claim_one,
    expire_lease,
    make_due,
    pausing,
    pid_of,
    row,
    run_sql,
    second_connection,
    sql,
    wait_for_waiter,
    wait_until,
    worker_session,
)
from tests.support.jobs import enqueue, enqueue_jobs, insert

two_connections = pytest.mark.django_db(transaction=True)

MINUTE = timedelta(minutes=1)


def running_jobs(count, owner="worker", **changes):
    enqueue_jobs(count, **changes)
    return claim_jobs(count, owner)


def expired_job(owner="worker", **changes):
    [claim] = running_jobs(1, owner, **changes)
    expire_lease(claim.job_id)
    return claim


def lease_of(claim):
    return row(claim.job_id, "lease_until")[0]


# ---- renewal


@pytest.mark.django_db
def test_renewal_changes_only_the_lease():
    claim, untouched = running_jobs(2)
    before = Job.objects.values().get(pk=claim.job_id)
    other_lease = lease_of(untouched)
    began = timezone.now()

    renewed = Job.objects.renew([claim], lease_seconds=600)

    after = Job.objects.values().get(pk=claim.job_id)
    assert renewed == {claim.job_id}
    assert began + 10 * MINUTE <= after.pop("lease_until") <= timezone.now() + 10 * MINUTE
    assert before.pop("lease_until") < began + 2 * MINUTE
    assert after == before
    assert lease_of(untouched) == other_lease


@pytest.mark.django_db
def test_a_renewal_of_many_claims_is_one_statement(django_assert_num_queries):
    claims = running_jobs(250)

    with django_assert_num_queries(1):
        renewed = Job.objects.renew(claims)

    assert renewed == {claim.job_id for claim in claims}
    assert Job.objects.renew([]) == set()


@pytest.mark.django_db
def test_only_the_exact_version_of_a_claim_is_renewed():
    """The holder of any other version has lost the job, and learns that from the result."""
    old = expired_job("A")
    Job.objects.recover()
    make_due(old.job_id)
    new = claim_of(claim_one("B"))
    lease = lease_of(new)
    others = [old, Claim(new.job_id, new.version + 1), Claim(0, 0)]

    renewed = Job.objects.renew(others, lease_seconds=600)

    assert renewed == set()
    assert lease_of(new) == lease
    assert leases.still_held(connections["default"], others) == set()
    assert leases.still_held(connections["default"], [new]) == {new.job_id}
    assert Job.objects.renew([new]) == {new.job_id}


@pytest.mark.django_db
@pytest.mark.parametrize("status", ["pending", "held", "blocked", "done", "failed", "cancelled"])
def test_a_claim_that_has_ended_is_not_renewed(status):
    """A job that is not running has no lease, whatever its version."""
    [claim] = running_jobs(1)
    finished_at = timezone.now() if status in ("done", "failed", "cancelled") else None
    Job.objects.filter(pk=claim.job_id).update(status=status, lease_until=None, finished_at=finished_at)

    assert Job.objects.renew([claim]) == set()
    assert row(claim.job_id, "lease_until") == (None,)


@pytest.mark.django_db
def test_expired_lease_is_renewed_until_the_job_is_recovered():
    """A worker that is late but has not been replaced keeps its job."""
    claim = expired_job()

    assert Job.objects.renew([claim]) == {claim.job_id}
    assert Job.objects.recover() == []
    assert row(claim.job_id, "attempts", "claim_version") == (1, claim.version)


@two_connections
def test_renewal_skips_a_locked_row_and_renews_the_others():
    """One locked row of ten must not stall the leases of nine jobs."""
    claims = running_jobs(10)
    locked = claims[4]
    lease = lease_of(locked)
    with second_connection() as admin, actor() as worker:
        sql(admin, "BEGIN")
        sql(admin, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked.job_id])
        sql(worker, "SET lock_timeout = '1ms'")

        renewed = leases.renew(worker, claims, 600)
        still_held = leases.still_held(worker, claims)

    assert renewed == {claim.job_id for claim in claims} - {locked.job_id}
    assert still_held == {claim.job_id for claim in claims}
    assert lease_of(locked) == lease


@two_connections
def test_still_held_distinguishes_locked_from_lost_claims():
    """A locked row is retried; the task of a lost claim must stop."""
    locked, lost, done = running_jobs(3)
    Job.objects.release([lost])
    Job.objects.settle([Succeeded(done)])
    with second_connection() as admin, worker_session() as session:
        sql(admin, "BEGIN")
        sql(admin, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked.job_id])

        with session.transaction() as connection:
            renewed = leases.renew(connection, [locked, lost, done], 60)
            still_held = leases.still_held(connection, [locked, lost, done])

    assert (renewed, still_held) == (set(), {locked.job_id})


@two_connections
def test_renewal_and_finalize_do_not_deadlock():
    """The renewal holds job 1 and reaches job 2, which finalize holds while it waits for job 1."""
    first, second = running_jobs(2)
    with actor() as finalizer, actor() as renewer:
        sql(finalizer, "BEGIN")
        finalize(finalizer, [Succeeded(second)])
        sql(renewer, "BEGIN")
        renewed = leases.renew(renewer, [first, second], 60)
        finalizing = InThread(lambda: finalize(finalizer, [Succeeded(first)]))
        wait_for_waiter(pid_of(renewer))
        sql(renewer, "COMMIT")
        result = finalizing.result()
        sql(finalizer, "COMMIT")

    assert renewed == {first.job_id}
    assert result.finalized == [Succeeded(first)]
    assert row(first.job_id, "status") == row(second.job_id, "status") == ("done",)


@two_connections
def test_a_claim_that_ends_after_the_snapshot_of_a_renewal_is_not_renewed():
    """A done job must not get a lease again."""
    ended, running = running_jobs(2)
    with pausing() as pause, actor() as renewer:
        pause.stop(renewer)
        renewing = InThread(lambda: leases.renew(renewer, [ended, running], 600))
        pause.wait_for_arrival()
        Job.objects.settle([Succeeded(ended)])
        pause.go_on()
        renewed = renewing.result()

    assert renewed == {running.job_id}
    assert row(ended.job_id, "status", "lease_until") == ("done", None)


# ---- recovery


@pytest.mark.django_db
def test_an_expired_job_goes_back_after_the_default_backoff_and_its_attempt_counts():
    """The attempt is recorded as lost, with an exception class that a TaskResult can import."""
    claim = expired_job("host:9", max_attempts=2)
    claimed_at = row(claim.job_id, "claimed_at")[0]
    began = timezone.now()

    recovered = Job.objects.recover()

    assert recovered == [(claim.job_id, "pending")]
    job = Job.objects.get(pk=claim.job_id)
    assert (job.status, job.attempts, job.claim_version) == ("pending", 1, claim.version + 1)
    assert (job.lease_until, job.finished_at, job.last_error) == (None, None, leases.EXPIRED_TEXT)
    longest = backoff.FIRST_DELAY_SECONDS * (1 + backoff.JITTER)
    assert began + timedelta(seconds=backoff.FIRST_DELAY_SECONDS) <= job.available_at
    assert job.available_at <= timezone.now() + timedelta(seconds=longest)
    attempt = JobAttempt.objects.get()
    assert (attempt.job_id, attempt.claim_version, attempt.attempt) == (claim.job_id, claim.version, 1)
    assert (attempt.outcome, attempt.counted, attempt.worker) == ("lost", True, "host:9")
    assert (attempt.error_class, attempt.message) == (get_class_path(ClaimExpired), leases.EXPIRED_TEXT)
    assert (attempt.started_at, attempt.started_at <= attempt.ended_at) == (claimed_at, True)


@pytest.mark.django_db
def test_an_expired_job_without_attempts_left_is_a_dead_letter():
    """A job that always kills its worker eventually fails."""
    job_id = enqueue(max_attempts=3)

    seen = []
    for _ in range(3):
        claim_one()
        expire_lease(job_id)
        seen += [status for _, status in Job.objects.recover()]
        if seen[-1] == "pending":
            make_due(job_id)

    assert seen == ["pending", "pending", "failed"]
    assert row(job_id, "status", "attempts", "claim_version") == ("failed", 3, 6)
    assert row(job_id, "finished_at")[0] is not None
    assert list(JobAttempt.objects.order_by("id").values_list("attempt", "outcome", "counted")) == [
        (1, "lost", True),
        (2, "lost", True),
        (3, "lost", True),
    ]
    assert Job.objects.claim("worker") == []


@pytest.mark.django_db
def test_recovery_touches_only_running_jobs_whose_lease_has_ended():
    running = running_jobs(3)
    enqueue_jobs(3)
    expired = [expired_job(), expired_job()]

    recovered = Job.objects.recover()

    assert {job.id for job in recovered} == {claim.job_id for claim in expired}
    assert Job.objects.filter(pk__in=[claim.job_id for claim in running], status="running").count() == 3
    assert Job.objects.recover() == []


@pytest.mark.django_db
def test_recovery_takes_the_oldest_expired_leases_up_to_its_limit():
    """The next batch takes the rest."""
    claims = running_jobs(5)
    for n, claim in enumerate(claims):
        lease_until = timezone.now() - MINUTE * (n * 3 % 5 + 1)
        Job.objects.filter(pk=claim.job_id).update(lease_until=lease_until)
    by_lease = list(Job.objects.order_by("lease_until").values_list("pk", flat=True))

    batches = [{job.id for job in Job.objects.recover(limit=2)} for _ in range(4)]

    assert batches == [set(by_lease[:2]), set(by_lease[2:4]), set(by_lease[4:]), set()]


@pytest.mark.django_db
def test_jobs_that_were_lost_together_do_not_come_back_together():
    """The delay has jitter and grows with each attempt."""
    claims = running_jobs(100)
    old = claims[0].job_id
    Job.objects.filter(pk=old).update(attempts=3)
    Job.objects.update(lease_until=timezone.now() - MINUTE)

    Job.objects.recover()

    timestamps = list(Job.objects.exclude(pk=old).values_list("available_at", flat=True))
    assert len(set(timestamps)) > 50
    assert row(old, "available_at")[0] > max(timestamps) + MINUTE


@pytest.mark.django_db
def test_owners_jobs_are_recovered_except_those_still_held():
    """The jobs of a dead or renamed child are found by the prefix of its owner names."""
    held, *others = running_jobs(3, "host:1:x/1")
    also = running_jobs(1, "host:1:x/2")
    running_jobs(2, "host:1:y/1")
    running_jobs(1, "HOST:1:x/1")
    connection = connections["default"]

    jobs = leases.lock_owned(connection, "host:1:x", [held.job_id])

    assert {job.claim for job in jobs} == {*others, *also}
    assert leases.lock_owned(connection, "host%", []) == []
    assert leases.lock_owned(connection, "host_1:x", []) == []
    assert len(leases.lock_owned(connection, "host:1:x/1", [])) == 3


@pytest.mark.django_db
def test_the_cause_that_ended_the_attempts_is_recorded():
    """A dead process is distinguished from an expired lease."""
    claim, last = running_jobs(2, "host:1:x/1", max_attempts=1)
    Job.objects.filter(pk=claim.job_id).update(max_attempts=2)
    connection = connections["default"]
    jobs = leases.lock_owned(connection, "host:1:x", [])

    ended = leases.recover(
        connection, jobs, [5.0] * 2, AttemptOutcome.CRASHED, get_class_path(WorkerCrashed), "SIGKILL " * 100
    )

    assert dict(ended) == {claim.job_id: "pending", last.job_id: "failed"}
    for attempt in JobAttempt.objects.all():
        assert (attempt.outcome, attempt.counted) == ("crashed", True)
        assert (attempt.error_class, attempt.message) == (get_class_path(WorkerCrashed), "SIGKILL " * 100)
    assert len(row(last.job_id, "last_error")[0]) == 500


@pytest.mark.django_db
def test_each_recovered_job_gets_its_own_delay():
    """Values are looked up by id, regardless of row order."""
    claims = running_jobs(50)
    Job.objects.update(lease_until=timezone.now() - MINUTE)
    connection = connections["default"]
    jobs = leases.lock_expired(connection, 500)[::-1]
    began = timezone.now()

    leases.recover(connection, jobs, [1000.0 + job.id for job in jobs], AttemptOutcome.LOST, "a.B", "m")

    for claim in claims:
        wait = (row(claim.job_id, "available_at")[0] - began).total_seconds() - claim.job_id
        assert 1000 <= wait < 1030


@pytest.mark.django_db
def test_empty_recovery_runs_no_statement(django_assert_num_queries):
    with django_assert_num_queries(0):
        assert leases.recover(connections["default"], [], [], AttemptOutcome.LOST, "a.B", "m") == []


@pytest.mark.django_db
def test_a_job_that_was_not_locked_but_claimed_anew_is_not_recovered():
    """Recovery is fenced too."""
    claim = expired_job()
    connection = connections["default"]
    jobs = leases.lock_expired(connection, 500)
    Job.objects.filter(pk=claim.job_id).update(claim_version=9)

    assert leases.recover_lost(connection, jobs) == []
    assert row(claim.job_id, "status", "claim_version") == ("running", 9)
    assert JobAttempt.objects.count() == 0


@pytest.mark.django_db
def test_recovery_rolls_back_with_the_callers_transaction():
    claim = expired_job()

    with transaction.atomic():
        assert len(Job.objects.recover()) == 1
        transaction.set_rollback(True)

    assert row(claim.job_id, "status", "claim_version") == ("running", claim.version)


# ---- a renewal against a recovery


@two_connections
def test_a_renewal_that_commits_first_wins_over_a_recovery_that_saw_the_old_lease():
    """The recovery has taken its snapshot, and rechecks the condition under the row lock."""
    kept, expired = expired_job("A"), expired_job("A")
    with pausing() as pause, actor() as recoverer:
        pause.stop(recoverer)
        locking = InThread(lambda: leases.lock_expired(recoverer, 500))
        pause.wait_for_arrival()
        assert Job.objects.renew([kept]) == {kept.job_id}
        pause.go_on()
        locked = locking.result()

    assert [job.claim for job in locked] == [expired]
    assert row(kept.job_id, "status", "claim_version") == ("running", kept.version)


@two_connections
def test_recovery_skips_a_row_that_is_being_renewed():
    """It does not wait for the renewal, after which the lease is valid."""
    claim = expired_job()
    with actor() as renewer:
        sql(renewer, "BEGIN")
        renewed = leases.renew(renewer, [claim], 60)
        during = Job.objects.recover()
        sql(renewer, "COMMIT")
    after = Job.objects.recover()

    assert (renewed, during, after) == ({claim.job_id}, [], [])


@two_connections
def test_a_recovery_that_holds_the_row_first_wins_over_a_renewal():
    """The renewal does not wait. After the recovery commits, the claim is invalid and is not renewed."""
    claim = expired_job()
    with actor() as recoverer, actor() as renewer:
        sql(recoverer, "BEGIN")
        recovered = leases.recover_lost(recoverer, leases.lock_expired(recoverer, 500))
        during = leases.renew(renewer, [claim], 60)
        held_during = leases.still_held(renewer, [claim])
        sql(recoverer, "COMMIT")
        after = leases.renew(renewer, [claim], 60)
        held_after = leases.still_held(renewer, [claim])

    assert recovered == [(claim.job_id, "pending")]
    assert (during, held_during) == (set(), {claim.job_id})
    assert (after, held_after) == (set(), set())
    assert row(claim.job_id, "status", "lease_until") == ("pending", None)


@two_connections
def test_a_renewal_that_saw_the_claim_before_it_was_recovered_renews_nothing():
    """It rechecks the row under the lock."""
    claim = expired_job("A")
    with pausing() as pause, actor() as renewer:
        pause.stop(renewer)
        renewing = InThread(lambda: leases.renew(renewer, [claim], 600))
        pause.wait_for_arrival()
        Job.objects.recover()
        make_due(claim.job_id)
        new = claim_of(claim_one("B"))
        lease = lease_of(new)
        pause.go_on()
        renewed = renewing.result()

    assert renewed == set()
    assert lease_of(new) == lease


@two_connections
def test_finalize_that_commits_first_wins_over_a_concurrent_recovery():
    """The outcome of a late worker is not undone."""
    claim = expired_job()
    with pausing() as pause, actor() as recoverer:
        pause.stop(recoverer)
        locking = InThread(lambda: leases.lock_expired(recoverer, 500))
        pause.wait_for_arrival()
        Job.objects.settle([Succeeded(claim)])
        pause.go_on()
        locked = locking.result()

    assert locked == []
    assert row(claim.job_id, "status", "attempts") == ("done", 1)


@two_connections
def test_a_job_recovered_and_claimed_again_meanwhile_is_left_to_its_new_owner():
    """The lease in the snapshot has expired, but the locked row has a new one."""
    claim = expired_job("A")
    with pausing() as pause, actor() as recoverer:
        pause.stop(recoverer)
        locking = InThread(lambda: leases.lock_expired(recoverer, 500))
        pause.wait_for_arrival()
        Job.objects.recover()
        make_due(claim.job_id)
        new = claim_of(claim_one("B"))
        pause.go_on()
        locked = locking.result()

    assert locked == []
    assert row(claim.job_id, "status", "claim_version", "claimed_by") == ("running", new.version, "B")


@two_connections
def test_recovering_an_owner_skips_jobs_claimed_by_another_meanwhile():
    """The owner name is rechecked under the row lock too."""
    lost, kept = running_jobs(2, "dead")
    with pausing() as pause, actor() as undertaker:
        run_sql(
            "CREATE FUNCTION pgqueue_test.starts_with(text, text) RETURNS boolean LANGUAGE plpgsql VOLATILE AS"
            " $$BEGIN PERFORM pgqueue_test.pause(); RETURN pg_catalog.starts_with($1, $2); END$$"
        )
        pause.stop(undertaker)
        locking = InThread(lambda: leases.lock_owned(undertaker, "dead", []))
        pause.wait_for_arrival()
        Job.objects.release([lost])
        claim_one("B")
        pause.go_on()
        locked = locking.result()

    assert [job.claim for job in locked] == [kept]


@two_connections
def test_two_recoveries_share_the_expired_jobs():
    """Each job is recovered and counted once."""
    claims = [expired_job() for _ in range(4)]
    with actor() as a, actor() as b:
        for each in (a, b):
            sql(each, "BEGIN")
        first = leases.recover_lost(a, leases.lock_expired(a, 2))
        second = leases.recover_lost(b, leases.lock_expired(b, 500))
        for each in (a, b):
            sql(each, "COMMIT")

    assert {job.id for job in first} | {job.id for job in second} == {claim.job_id for claim in claims}
    assert (len(first), len(second)) == (2, 2)
    assert JobAttempt.objects.count() == 4


@two_connections
def test_dead_process_keeps_its_locks_until_its_backend_exits():
    """Its rows are skipped, and found by the next poll."""
    [claim] = running_jobs(1, "dead")
    with actor() as dead, actor() as undertaker:
        sql(dead, "BEGIN")
        finalize(dead, [Succeeded(claim)])
        during = leases.lock_owned(undertaker, "dead", [])
        dead.close()
        after = wait_until(lambda: leases.lock_owned(undertaker, "dead", []))

    assert during == []
    assert [job.claim for job in after] == [claim]


@two_connections
@pytest.mark.parametrize(("started", "is_found"), [("2 h", True), ("-5 s", False), ("-1 h", True)])
def test_nothing_is_recovered_just_after_a_start_of_the_server_unless_the_clock_was_set_back(started, is_found):
    """A function in a schema before pg_catalog fakes the server's start time."""
    job_id = enqueue()
    claim_one()
    expire_lease(job_id)
    with actor() as connection:
        connection.execute("BEGIN")
        connection.execute("CREATE SCHEMA fake")
        connection.execute(
            "CREATE FUNCTION fake.pg_postmaster_start_time() RETURNS timestamptz LANGUAGE sql STABLE AS"
            f" $$SELECT clock_timestamp() + interval '{started}'$$"
        )
        connection.execute("SET LOCAL search_path = fake, pg_catalog, public")

        found = leases.lock_expired(connection, 10, grace_seconds=15.0)

        connection.execute("ROLLBACK")
    assert [job.id for job in found] == ([job_id] if is_found else [])


# ---- finding jobs and sessions


def test_only_the_given_jobs_that_are_cancelled_are_reported(db):
    running, cancelled, _ = insert("running"), insert("cancelled"), insert("cancelled")

    assert leases.cancelled(connection, [Claim(running, 1), Claim(cancelled, 1)]) == {cancelled}


def test_an_excluded_job_is_not_locked_for_recovery(db):
    excluded, other = expired_job().job_id, expired_job().job_id

    assert [job.id for job in leases.lock_expired(connection, 10, excluded_ids=[excluded])] == [other]


def test_a_lease_is_overdue_only_after_the_given_time(db):
    job_id = insert("running", lease_until=ago(HOUR))

    assert leases.overdue(connection, 2 * HOUR) is None
    assert leases.overdue(connection, 60)[0] == job_id


def test_a_process_owns_only_its_running_jobs(db):
    owned, excluded = insert("running"), insert("running")
    insert("running", claimed_by="other")
    insert("done", claimed_by="worker")

    assert [job.id for job in leases.lock_owned(connection, "worker", [excluded])] == [owned]
    assert leases.count_owned(connection, "worker", [excluded]) == 1


@pytest.mark.parametrize(
    ("changes", "direct", "pooled"),
    [({}, 1, 0), ({"state": "active"}, 1, 1), ({"since": "tomorrow"}, 1, 1), ({"suffix": "_other"}, 0, 0)],
)
def test_a_session_of_this_database_counts_unless_it_has_long_been_idle_in_a_pooler(db, changes, direct, pooled):
    run_sql(  # A temporary table hides the view of the same name.
        "CREATE TEMPORARY TABLE pg_stat_activity AS SELECT 'child' AS application_name, %(state)s AS state,"
        " current_database() || %(suffix)s AS datname, %(since)s::timestamptz AS state_change",
        {"state": "idle", "since": "yesterday", "suffix": ""} | changes,
    )

    assert [leases.count_backends(connection, "child", are_pooled=each) for each in (False, True)] == [direct, pooled]


def test_a_job_that_fails_in_recovery_keeps_its_due_time(db):
    job_id = expired_job(max_attempts=1).job_id
    [due] = row(job_id, "available_at")

    Job.objects.recover()

    assert row(job_id, "status", "available_at") == ("failed", due)
