"""After an asynchronous failover or a restore, ids and claim versions are issued again. Old claims must not match."""

from unittest.mock import Mock

import psycopg
import pytest
from django.db import connection

from django_pgqueue import once
from django_pgqueue.core.outcomes import (
    Cancelled,
    Claim,
    ErrorRecord,
    Expired,
    Failed,
    Held,
    Postponed,
    Released,
    Retried,
    Snoozed,
    Succeeded,
)
from django_pgqueue.db import effects, finalize, running
from django_pgqueue.db.base import fetch
from django_pgqueue.exceptions import ClaimLost
from django_pgqueue.execution import attempt
from django_pgqueue.execution.atomic import atomically
from django_pgqueue.models import Effect, Job
from django_pgqueue.worker.maintenance import pruner
from django_pgqueue.worker.maintenance.heartbeat import Heartbeat
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.database.rows import HOUR, ago, unchanged, update
from tests.support.helpers import actor, claim_jobs, claim_one, row, run_sql, sql, worker_config
from tests.support.jobs import enqueue, enqueue_jobs, insert
from tests.support.workers.stand_ins import FakeChild

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")
OUTCOMES = {
    "succeed": lambda claim: Succeeded(claim, "1"),
    "retry": lambda claim: Retried(claim, 1, ERROR),
    "snooze": lambda claim: Snoozed(claim, 1),
    "hold": lambda claim: Held(claim, "why"),
    "fail": lambda claim: Failed(claim, ERROR),
    "cancel": lambda claim: Cancelled(claim, ERROR),
    "expire": Expired,
    "release": Released,
    "postpone": Postponed,
    "interrupt": lambda claim: Released(claim, started=True),
}


def reissue():
    """Replace every job by a new one with the same id."""
    ids = list(Job.objects.values_list("pk", flat=True))
    Job.objects.all().delete()
    for job_id in ids:
        Job.objects.filter(pk=enqueue()).update(id=job_id)


def claim_twice(count=1):
    """Return old and new claims with equal ids, versions and owner."""
    enqueue_jobs(count)
    old = claim_jobs(count)
    reissue()
    return old, claim_jobs(count)


@pytest.fixture
def session():
    session = MaintenanceSession(worker_config())
    yield session
    session.close()


def test_every_kind_of_outcome_is_tested():
    assert {type(outcome_of(Claim(1, 1))) for outcome_of in OUTCOMES.values()} == set(finalize._STATUSES_AFTER)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("column", ["claim_version", "claimed_by", "claimed_at", "status", "id"])
def test_each_part_of_the_fence_is_compared(column, count):
    enqueue_jobs(2)
    claims = claim_jobs(2)
    changes = {
        "claim_version": {"claim_version": 2},
        "claimed_by": {"claimed_by": "other"},
        "claimed_at": {"claimed_at": ago(HOUR)},
        "status": {"status": "pending", "lease_until": None},
    }
    if column == "id":  # the second claim is valid, and differs from the first row only in its id
        claims[0] = Claim(claims[0].job_id, 7)
    else:
        update(claims[0].job_id, **changes[column])

    with unchanged(claims[0].job_id):
        assert Job.objects.settle([*map(Succeeded, claims[:count])]).lost == [Succeeded(claims[0])]


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("name", OUTCOMES)
def test_an_old_claim_does_not_finalize_the_new_job(name, count):
    old, new = claim_twice(count)
    stale = [*map(OUTCOMES[name], old)]

    assert Job.objects.settle(stale).lost == stale
    assert len(Job.objects.settle([*map(OUTCOMES[name], new)]).finalized) == count
    assert Job.objects.settle(stale).lost == stale  # it is not mistaken for a commit whose response was lost


def test_an_old_claim_does_not_renew_the_new_job():
    old, [new] = claim_twice()

    assert (Job.objects.renew(old), Job.objects.renew([new])) == (set(), {new.job_id})


def test_an_atomic_task_does_not_run_under_an_old_claim():
    [old], _ = claim_twice()

    with pytest.raises(ClaimLost):
        atomically("default", old, lambda: Mark.objects.create(note="stale") and Succeeded(old))

    assert not Mark.objects.exists()


def test_an_old_claim_begins_no_effect(monkeypatch):
    charge = Mock(return_value=1)
    monkeypatch.setitem(tasks.ACTS, "pay", lambda: once("charge", charge))
    tasks.act.enqueue("pay")
    old = claim_one()
    reissue()
    claim_one()

    assert isinstance(attempt.run(old, None).error, ClaimLost)
    assert not charge.called
    assert not Effect.objects.exists()


def test_an_old_claim_does_not_link_the_new_job_with_an_effect():
    [old], _ = claim_twice()
    Effect.objects.create(key="charge", status="unknown")

    effects.hold_for(connection, effects.Execution("charge", "a", old))

    assert Effect.objects.get().held_jobs == []


def renew_for(session, owner, claims):
    """Renew as the supervisor of a child that holds *claims*. Return those that it reports as lost."""
    child = FakeChild(claims=claims, owner=owner)
    Heartbeat(worker_config(), session, lambda: [child]).renew()
    return child.lost


def test_a_supervisor_does_not_renew_the_claim_of_another_child(session):
    job_id = enqueue()
    claim_one("other/1")
    lease = row(job_id, "lease_until")

    assert renew_for(session, "ours", [Claim(job_id, 1)]) == [Claim(job_id, 1)]
    assert row(job_id, "lease_until") == lease


@pytest.mark.parametrize("lost_version", [1, 5])
def test_the_database_decides_which_of_two_claims_of_one_id_is_lost(session, lost_version):
    job_id = enqueue()
    Job.objects.update(claim_version=2)
    claim_one("ours/1")
    lease = row(job_id, "lease_until")

    assert renew_for(session, "ours", [Claim(job_id, 3), Claim(job_id, lost_version)]) == [Claim(job_id, lost_version)]
    assert row(job_id, "lease_until") > lease


@pytest.mark.parametrize("is_reported", [False, True])
def test_a_child_that_claims_an_id_and_version_again_keeps_both_apart(make_driver, is_reported):
    job_id = enqueue()
    driver = make_driver(poll=0.01, burst=True)
    driver.run_until(lambda: driver.claims_in_flight)
    reissue()
    driver.run_until(lambda: len(driver.claims_in_flight) == 2)
    if is_reported:
        driver.lose(Claim(job_id, 1))
        driver.run_once()

    driver.finish(1, lambda claim: Succeeded(claim, '"old"'))
    driver.finish(1, lambda claim: Succeeded(claim, '"new"'))
    driver.run_until(lambda: not driver.claims_in_flight)

    assert row(job_id, "status", "return_value") == ("done", "new")
    assert not driver.published


def test_a_job_that_reappears_behind_the_scan_cursor_is_claimed(make_driver):
    first, *_ = enqueue_jobs(3)
    driver = make_driver()
    driver.run_until(lambda: len(driver.claims_in_flight) == 3)
    driver.finish_all()
    driver.run_until(lambda: not driver.claims_in_flight)

    run_sql(
        "UPDATE django_pgqueue_job SET status = 'pending', finished_at = NULL, claim_version = 0,"
        " available_at = now() - interval '1 hour' WHERE id = %s",
        [first],
    )
    driver.wake()

    assert driver.run_until(lambda: driver.ids_in_flight) == {first}


def test_a_pruner_whose_cursor_is_past_the_last_id_starts_over(session, monkeypatch):
    monkeypatch.setattr(pruner, "PRUNE_ROWS", 2)
    first, _ = enqueue_jobs(2)
    pruning = pruner.Pruner(worker_config(retention=0), session)
    pruning.prune()
    Job.objects.exclude(pk=first).delete()
    Job.objects.settle([Succeeded(claim_one().claim)])

    pruning.prune()
    pruning.prune()

    assert not Job.objects.exists()


def test_a_task_with_an_old_claim_does_not_change_the_new_job():
    [old], [new] = claim_twice()

    with unchanged(new.job_id):
        running.update(connection, old, {"priority": 1})
        running.store_progress(connection, old, (1, 2, ""))
        running.store_unlocked_progress(connection, {old: (1, 2, "")})
        fetch(connection, *running.start_statement(old, {}, True, unless="false"))
        fetch(connection, *running.start_statement(new, {}, True, unless="true"))

    assert (running.is_held(connection, old), running.is_held(connection, new)) == (False, True)


def test_a_supervisor_lets_the_leases_of_a_suspended_child_expire(session, monkeypatch):
    monkeypatch.setattr(FakeChild, "is_stopped", lambda child: True)
    job_id = insert("running")

    with unchanged(job_id):
        renew_for(session, "worker", [Claim(job_id, 1)])


def test_a_supervisor_reports_a_cancelled_claim_once(session):
    running_claim, cancelled = Claim(insert("running"), 1), Claim(insert("cancelled"), 1)
    child = FakeChild(claims=[running_claim, cancelled], owner="worker")

    Heartbeat(worker_config(), session, lambda: [child]).check()

    assert child.lost == [cancelled]


def test_a_read_only_server_cannot_tell_that_a_claim_is_lost():
    """A standby may only be behind."""
    with actor() as standby:
        sql(standby, "BEGIN READ ONLY")

        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            running.is_held(standby, Claim(1, 1))


def test_checking_a_lost_claim_locks_no_job():
    job_id = enqueue()
    with actor() as task, task.transaction():
        assert not running.is_held(task, Claim(job_id, 1))

        assert run_sql("SELECT id FROM django_pgqueue_job FOR UPDATE SKIP LOCKED") == [(job_id,)]
