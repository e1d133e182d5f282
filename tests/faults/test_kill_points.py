"""Kill a worker at each point in a job's lifecycle, and check the job's status and how often it ran."""

import os
import signal

import pytest

from django_pgqueue.models import Job, JobAttempt
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import atomic_mark_and_wait_for, leave_mark, mark_and_wait_for
from tests.support.helpers import job_trigger, row, run_sql, wait_until
from tests.support.workers.processes import (
    CLAIM,
    RECOVERING,
    SUCCESS,
    barrier,
    child_is_blocked_in,
    expire_leases,
    trigger_barrier,
    wait_for_mark,
    wait_for_status,
)

pytestmark = pytest.mark.django_db(transaction=True)


def wait_while_becoming(status):
    return f"WHILE NEW.status = '{status}' AND pgqueue_test_is_held() LOOP PERFORM pg_sleep(0.01); END LOOP;"


def outcomes():
    return list(JobAttempt.objects.values_list("outcome", flat=True))


def count_effects(note):
    return Mark.objects.filter(note=note).count()


def test_killed_during_the_claim(start_worker):
    """The server completes the single-statement claim, so the job waits until its lease expires."""
    with trigger_barrier(71) as lock, job_trigger(wait_while_becoming("running")):
        job = leave_mark.enqueue("effect")
        killed = start_worker().wait_ready()
        wait_until(lambda: child_is_blocked_in(CLAIM), "the claim to be under way")

        killed.kill_all()
        lock.release()

        expire_leases()
        start_worker(**RECOVERING)
        wait_for_status(job.id, "done")
    assert row(job.job_id, "attempts", "claim_version") == (2, 3)
    assert (count_effects("effect"), outcomes()) == (1, ["lost"])


def test_child_killed_during_the_claim_costs_no_attempt(start_worker):
    """The supervisor waits for the child's session to end, and knows that the job had not started."""
    with trigger_barrier(71) as lock, job_trigger(wait_while_becoming("running")):
        job = leave_mark.enqueue("effect")
        worker = start_worker(LEASE_SECONDS="600").wait_ready()
        wait_until(lambda: child_is_blocked_in(CLAIM), "the claim to be under way")

        worker.signal_child(signal.SIGKILL)
        worker.wait_for_log(r"Child \d+ died \(SIGKILL\)")
        lock.release()

        wait_for_status(job.id, "done")
    assert row(job.job_id, "attempts", "claim_version") == (1, 3)
    assert (count_effects("effect"), outcomes()) == (1, [])


def test_killed_during_a_finalize_and_claim_transaction(start_worker):
    """COMMIT was sent with the claim, so the finished job is done, and the new one waits until its lease expires."""
    with trigger_barrier(71) as lock, job_trigger(wait_while_becoming("running")), barrier(78) as holding:
        lock.release()
        leave_mark.enqueue("before")  # after two full claims, the third is not preceded by a scan
        first = mark_and_wait_for.enqueue("first", 78)
        killed = start_worker("--concurrency", "1").wait_ready()
        wait_for_mark("first")
        run_sql("SELECT pg_advisory_lock(71)")
        job = leave_mark.enqueue("effect")
        holding.release()  # its outcome and the next claim share a transaction
        wait_until(lambda: child_is_blocked_in(CLAIM), "the claim to be under way")

        killed.kill_all()
        run_sql("SELECT pg_advisory_unlock(71)")

        expire_leases()
        start_worker(**RECOVERING)
        wait_for_status(job.id, "done")
        wait_for_status(first.id, "done")
    assert row(first.job_id, "attempts", "claim_version") == (1, 1)
    assert row(job.job_id, "attempts", "claim_version") == (2, 3)
    assert (count_effects("first"), count_effects("effect")) == (1, 1)


def test_killed_after_the_claim_and_before_the_task_starts(start_worker):
    """When a whole worker dies, it is unknown whether the task had started, so the attempt counts."""
    with barrier(72):
        job = leave_mark.enqueue("effect")
        killed = start_worker(HOLD_BEFORE_START="72").wait_ready()
        wait_until(lambda: count_waiting() == 1, "the job to be about to begin")

        killed.kill_all()

    expire_leases()
    start_worker(**RECOVERING)
    wait_for_status(job.id, "done")
    assert row(job.job_id, "attempts", "claim_version") == (2, 3)
    assert (count_effects("effect"), outcomes()) == (1, ["lost"])


@pytest.mark.guarantee("At-least-once execution")
def test_killed_after_the_effect_and_before_finalizing(start_worker):
    """The task runs again, so its effect happens twice."""
    with barrier(73):
        job = mark_and_wait_for.enqueue("effect", 73)
        killed = start_worker().wait_ready()
        wait_for_mark("effect")

        killed.kill_all()

    expire_leases()
    start_worker(**RECOVERING)
    wait_for_status(job.job_id, "done")
    assert row(job.job_id, "attempts", "claim_version") == (2, 3)
    assert (count_effects("effect"), outcomes()) == (2, ["lost"])


@pytest.mark.guarantee("Exactly-once database writes")
def test_killed_after_the_effect_of_an_atomic_task_and_before_its_commit(start_worker):
    """Its effects happen exactly once."""
    with barrier(74):
        job = atomic_mark_and_wait_for.enqueue("effect", 74)
        killed = start_worker().wait_ready()
        wait_until(lambda: count_waiting() == 1, "the effect to be there, uncommitted")

        killed.kill_all()

    expire_leases()
    start_worker(**RECOVERING)
    wait_for_status(job.job_id, "done")
    assert row(job.job_id, "attempts", "claim_version") == (2, 3)
    assert (count_effects("effect"), outcomes()) == (1, ["lost"])


def test_child_killed_while_finalizing_still_finalizes(start_worker):
    """The server completes the single statement, so nothing runs again."""
    with trigger_barrier(77) as lock, job_trigger(wait_while_becoming("done")):
        # A child that has reached --max-jobs claims no more, so it writes the outcome alone.
        worker = start_worker("--max-jobs", "1", LEASE_SECONDS="600").wait_ready()
        child = worker.child_pid
        job = leave_mark.enqueue("effect")
        wait_until(lambda: child_is_blocked_in(SUCCESS), "the end to be written")

        os.kill(child, signal.SIGKILL)
        worker.wait_for_log(r"Child \d+ exited \(SIGKILL\)")
        lock.release()

        wait_for_status(job.id, "done")
    assert row(job.job_id, "attempts", "claim_version") == (1, 1)
    assert (count_effects("effect"), outcomes()) == (1, [])


@pytest.mark.parametrize("is_atomic", [False, True], ids=["by the control loop", "with the effects of an atomic task"])
def test_killed_after_finalizing_and_before_the_reply(start_worker, is_atomic):
    """A commit counts even if its reply is never read. Nothing runs again."""
    with trigger_barrier(75) as lock, job_trigger(wait_while_becoming("done"), at_commit=True):
        job = atomic_mark_and_wait_for.enqueue("effect", 76) if is_atomic else leave_mark.enqueue("effect")
        killed = start_worker().wait_ready()
        wait_until(lambda: count_commits() == 1, "the end to be written, and not committed")

        killed.kill_all()
        lock.release()

        wait_for_status(job.id, "done")
        expire_leases()
        start_worker(**RECOVERING).wait_ready()
        after = leave_mark.enqueue("after")
        wait_for_status(after.id, "done")
    assert row(job.job_id, "status", "attempts", "claim_version") == ("done", 1, 1)
    assert (count_effects("effect"), outcomes()) == (1, [])
    assert Job.objects.count() == 2


def count_waiting():
    """Return how many tasks or receivers wait for an advisory lock."""
    return run_sql(
        "SELECT count(*) FROM pg_locks JOIN pg_database AS db ON db.oid = database"
        " WHERE locktype = 'advisory' AND NOT granted AND datname = current_database()"
    )[0][0]


def count_commits():
    return run_sql(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
        " AND (query ILIKE 'COMMIT%' OR query ILIKE '%UPDATE django_pgqueue_job%') AND pid <> pg_backend_pid()"
    )[0][0]
