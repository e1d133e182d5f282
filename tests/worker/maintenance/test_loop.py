"""The duties of a worker's upkeep, one by one, in this process."""

import logging
import time
from types import SimpleNamespace

import psycopg
import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import scan as scan
from django_pgqueue.db.base import execute
from django_pgqueue.db.connection import Session
from django_pgqueue.models import Job
from django_pgqueue.worker.ipc.claim_table import ClaimState
from django_pgqueue.worker.maintenance import pruner, recovery
from django_pgqueue.worker.maintenance.heartbeat import Heartbeat
from django_pgqueue.worker.maintenance.loop import MaintenanceThread, Routine
from django_pgqueue.worker.maintenance.pruner import Pruner
from django_pgqueue.worker.maintenance.recovery import DeadChild, DeadChildren, DeadWorkers, JobFate
from django_pgqueue.worker.maintenance.scheduler import Scheduler
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from django_pgqueue.worker.quarantine import Quarantine
from tests.support.helpers import claim_one, enqueue, enqueue_jobs, expire_lease, here, row, wait_until, worker_config

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def server_is_old(monkeypatch):
    """After a start of the server, as of the one for the tests, workers are given time to come back."""
    monkeypatch.setattr(Session, "max_reconnect_seconds", lambda self, longest_pause: 0.1)


@pytest.fixture
def session(server_is_old):
    session = MaintenanceSession(worker_config())
    yield session
    session.close()


@pytest.fixture
def renewals(session):
    return Heartbeat(worker_config(), session, children=list)


@pytest.fixture
def dead_workers(session, renewals):
    return DeadWorkers(worker_config(), session, renewals, Quarantine("taken back"), lambda jobs: None)


@pytest.fixture
def dead_children(session):
    return DeadChildren(worker_config(), session, Quarantine("taken back"), lambda jobs: None)


def dead_child(held=(), *, blames_tasks=True):
    return DeadChild("host:1:abc", "pgqueue child abc", list(held), "SIGKILL", time.monotonic(), blames_tasks)


def refuse_connection(*args):
    raise psycopg.OperationalError("connection refused")


# ---- while the database is away


def test_the_end_of_an_outage_is_told_only_when_the_database_has_answered(monkeypatch, caplog):
    upkeep = MaintenanceThread(worker_config(), "test", children=list)
    upkeep._heartbeat.renewed_at -= 1_000  # so that recovery waits for a renewal, and there is nothing to renew
    monkeypatch.setattr(upkeep, "_sleep", lambda seconds: None)
    with monkeypatch.context() as patch, caplog.at_level(logging.INFO, "django_pgqueue"):
        patch.setattr(upkeep.session, "_connect", refuse_connection)
        for duty in [*reversed(upkeep._duties), *upkeep._duties]:
            upkeep._do(duty)
        assert [record.getMessage()[:29] for record in caplog.records] == ["The database is not available"]

    with caplog.at_level(logging.INFO, "django_pgqueue"):
        for duty in upkeep._duties:
            upkeep._do(duty)

    assert [record.getMessage()[:26] for record in caplog.records[1:]] == ["The database answers again"]
    upkeep.session.close()


def test_the_pause_between_two_tries_to_connect_leaves_room_for_a_renewal(monkeypatch):
    """Also where leases are short: the others wait no longer than a lease."""
    upkeep = MaintenanceThread(worker_config(lease=3.0), "test", children=list)
    pauses = []
    monkeypatch.setattr(upkeep, "_sleep", pauses.append)
    monkeypatch.setattr(upkeep.session, "_connect", refuse_connection)

    for _ in range(20):
        upkeep._do(Routine(upkeep._report_worker))

    assert max(pauses) == 1.0


def test_leases_are_renewed_as_soon_as_the_database_is_back(monkeypatch):
    """Until then the children may claim nothing."""
    upkeep = MaintenanceThread(worker_config(), "test", children=list)
    monkeypatch.setattr(upkeep, "_sleep", lambda seconds: None)
    upkeep._do(upkeep._renewing)
    with monkeypatch.context() as patch:
        patch.setattr(upkeep.session, "_connect", refuse_connection)
        upkeep._do(Routine(upkeep._report_worker))
    assert upkeep._renewing.next_at > time.monotonic()

    upkeep._do(Routine(upkeep._report_worker))

    assert upkeep._renewing.next_at <= time.monotonic()
    upkeep.session.close()


def test_a_child_without_jobs_may_claim_no_longer_for_a_renewal_that_has_not_asked_the_database(session):
    told = []
    idle = SimpleNamespace(held=list, set_vitals=lambda claims_until: told.append(claims_until))
    renewals = Heartbeat(worker_config(), session, children=lambda: [idle])
    renewals.renew()
    before = told[-1]
    session.failed(psycopg.OperationalError("connection refused"))

    renewals.renew()

    assert told[-1] == before


def test_while_ticks_are_due_the_other_duties_are_done(monkeypatch):
    """Otherwise the worker would seem dead while it makes up for a day of missed="all"."""
    monkeypatch.setattr(Scheduler, "turn", lambda self: 0.0)
    upkeep = MaintenanceThread(worker_config(), "test", children=list)
    upkeep.start()
    try:
        wait_until(lambda: here("SELECT name FROM django_pgqueue_worker WHERE name = 'test'"))
    finally:
        upkeep.stop(10)


# ---- leases


# ---- dead workers


def expire(job_id, seconds_ago):
    here(
        "UPDATE django_pgqueue_job SET lease_until = clock_timestamp() - make_interval(secs => %s) WHERE id = %s",
        [seconds_ago, job_id],
    )


def test_recovery_looks_back_a_lease_before_its_last_look_and_once_a_minute_at_all(dead_workers, monkeypatch):
    """Dead entries of leases are walked once; what was locked at the last look is met again."""
    recent, old = enqueue_jobs(2)
    claim_one(), claim_one()
    dead_workers.recover()

    expire(recent, 59)
    expire(old, 3_600)
    dead_workers.recover()
    assert [row(job_id, "status") for job_id in (recent, old)] == [("pending",), ("running",)]

    monkeypatch.setattr(recovery, "ALL_LEASES_SECONDS", 0.0)
    dead_workers.recover()
    assert row(old, "status") == ("pending",)


def test_recovery_looks_at_all_leases_after_an_outage(dead_workers, session):
    """Nobody knows what has happened while nobody could look."""
    [job_id] = enqueue_jobs(1)
    claim_one()
    dead_workers.recover()
    expire(job_id, 3_600)

    session.failed(psycopg.OperationalError("connection refused"))
    assert dead_workers.recover() > 0
    assert row(job_id, "status") == ("running",), "other workers had no time to come back"

    wait_until(lambda: dead_workers.recover() and row(job_id, "status") == ("pending",))


def test_after_an_outage_recovery_waits_for_as_long_as_others_may_need_to_come_back(dead_workers, session):
    session.reconnect_seconds = 7_200.0
    session.failed(psycopg.OperationalError("connection refused"))

    assert dead_workers.recover() > 3_600


def test_recovery_that_stops_at_its_number_of_rows_goes_on_from_there(dead_workers, monkeypatch):
    """The look is over when nothing is left."""
    monkeypatch.setattr(recovery, "RECOVERY_ROWS", 2)
    ids = enqueue_jobs(3)
    for _ in ids:
        claim_one()
    for job_id in ids:
        expire(job_id, 3_600)

    dead_workers.recover()
    dead_workers.recover()

    assert set(Job.objects.values_list("status", flat=True)) == {"pending"}


def test_expired_leases_are_not_recovered_before_our_own_were_renewed(dead_workers, renewals):
    """After an outage longer than a lease, what our child holds looks as if its worker were dead."""
    enqueue()
    job = claim_one()
    expire_lease(job.id)
    renewals.renewed_at -= 1_000

    dead_workers.recover()
    assert row(job.id, "status") == ("running",)
    renewals.renew()
    dead_workers.recover()

    assert row(job.id, "status") == ("pending",)


def test_a_worker_that_has_just_started_leaves_others_a_moment_to_come_back(monkeypatch):
    """It may have waited for the same database as they have, and is as good as one that was away."""
    enqueue()
    job = claim_one()
    expire_lease(job.id)
    pauses = []
    recover = DeadWorkers.recover
    monkeypatch.setattr(DeadWorkers, "recover", lambda self: pauses.append(recover(self)) or pauses[-1])
    upkeep = MaintenanceThread(worker_config(lease=6.0), "test", children=list)

    upkeep.start()
    wait_until(lambda: pauses, "the first look")
    upkeep.stop(10.0)

    assert 0 < pauses[0] <= upkeep.session.reconnect_seconds
    assert row(job.id, "status") == ("running",)


# ---- dead children


@pytest.mark.parametrize(
    ("state", "blames_tasks", "fate"),
    [
        ({"started": False}, True, JobFate.UNTOUCHED),
        ({"started": True}, True, JobFate.CRASHED),
        ({"started": True}, False, JobFate.INTERRUPTED),
        ({"started": True, "deadline": 1.0}, False, JobFate.TIMED_OUT),
        ({"started": False, "finished": True, "deadline": 1.0}, True, JobFate.INTERRUPTED),
    ],
    ids=["buffered", "running", "running when the supervisor ended it", "over its time", "finished and not settled"],
)
def test_what_becomes_of_a_job_depends_on_how_far_its_task_had_come(state, blames_tasks, fate):
    claim = Claim(1, 1)

    assert dead_child([ClaimState(claim, **state)], blames_tasks=blames_tasks).fates() == {claim: fate}


def test_what_a_dead_childs_last_statement_commits_after_all_is_put_in_order(dead_children):
    """Its process is gone, and its backend has not noticed; so one look is not enough."""
    child = dead_child()
    job_id = enqueue()
    backend = Session("default", child.application_name)
    execute(backend.connection, "BEGIN")
    ranges = claiming.due(scan.scan_queues(backend.connection, None))
    assert claiming.claim(backend.connection, ranges, f"{child.owner}/1", 1, 60.0)

    is_over = [dead_children.recover(child)]
    execute(backend.connection, "COMMIT")
    is_over.append(dead_children.recover(child))
    status_and_attempts = row(job_id, "status", "attempts")
    backend.close()
    wait_until(lambda: dead_children.recover(child), "the backend to end")

    assert is_over == [False, False]
    assert status_and_attempts == ("pending", 0)


@pytest.mark.parametrize(
    ("how", "why"), [("crash", "WorkerCrashed"), ("timeout", "TaskTimeout"), ("lease", "ClaimExpired")]
)
def test_each_dead_letter_that_no_child_can_tell_of_is_an_error_in_the_log(
    dead_children, dead_workers, caplog, how, why
):
    last, other = enqueue(max_attempts=1, queue_name="email"), enqueue()
    jobs = [claim_one("host:1:abc/1"), claim_one("host:1:abc/1")]
    deadline = 1.0 if how == "timeout" else 0.0
    held = [ClaimState(job.claim, started=True, deadline=deadline) for job in jobs]

    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        if how == "lease":
            expire_lease(last), expire_lease(other)
            dead_workers.recover()
        else:
            dead_children.recover(dead_child(held))

    assert [row(job_id, "status") for job_id in (last, other)] == [("failed",), ("pending",)]
    [error] = [record for record in caplog.records if record.levelname == "ERROR"]
    assert f"Job {last} (tests.support.app.tasks.add) failed for good in attempt 1 of 1: {why}: " in error.getMessage()
    assert (error.job_id, error.task_path, error.queue_name, error.attempt) == (
        last,
        "tests.support.app.tasks.add",
        "email",
        1,
    )


def test_so_is_one_that_a_child_was_killed_with_once_too_often(dead_children, caplog, monkeypatch):
    """Told to stop, it did not end; its refunds are used up."""
    monkeypatch.setattr("django_pgqueue.db.finalize.MAX_REFUNDS", 1)
    job_id = enqueue(max_attempts=1)

    for _ in range(2):
        held = [ClaimState(claim_one("host:1:abc/1").claim, started=True)]
        dead_children.recover(dead_child(held, blames_tasks=False))

    assert row(job_id, "status") == ("failed",)
    [error] = [record for record in caplog.records if record.levelname == "ERROR"]
    assert (error.job_id, error.attempt) == (job_id, 1)


# ---- old jobs


def test_a_worker_prunes_no_jobs_of_other_backends_but_those_of_removed_ones(session):
    """RETENTION_SECONDS is an option of one backend."""
    for alias in ("default", "reports", "removed"):
        enqueue(backend=alias)
    here("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() - interval '1 h'")

    Pruner(worker_config(retention=60.0, foreign_backends=("reports",)), session).prune()

    assert list(Job.objects.values_list("backend", flat=True)) == ["reports"]


@pytest.fixture
def exports():
    """A project's own table with a foreign key to jobs, as Django makes it."""
    reference = "job_id bigint REFERENCES django_pgqueue_job DEFERRABLE INITIALLY DEFERRED"
    here(f'CREATE TABLE "100% exports" (id int, {reference})')
    yield lambda job_id: here('INSERT INTO "100%% exports" VALUES (1, %s)', [job_id])
    here('DROP TABLE "100% exports"')


def test_pruning_goes_past_jobs_that_a_table_of_the_project_refers_to_and_warns_once(session, exports, caplog):
    """Django's on_delete is Django's: the database refuses the whole statement."""
    pruner = Pruner(worker_config(retention=60.0), session)
    kept, *others = enqueue_jobs(5)
    exports(kept), exports(kept), exports(others[-1])
    here("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() - interval '1 h'")

    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        for _ in range(4):
            pruner.prune()

    assert set(Job.objects.values_list("pk", flat=True)) == {kept, others[-1]}
    [warning] = caplog.records
    assert "'100% exports'" in warning.getMessage() and "BigIntegerField" in warning.getMessage()


def test_the_pruner_does_not_pause_for_jobs_that_stay(session, monkeypatch):
    monkeypatch.setattr(pruner, "PRUNE_ROWS", 2)
    monkeypatch.setattr(pruner, "time", SimpleNamespace(monotonic=lambda: 0.0))
    ids = enqueue_jobs(8)
    here("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() WHERE id >= %s", [ids[-2]])
    pruning = Pruner(worker_config(retention=0), session)

    assert [pruning.prune() for _ in range(4)] == [0, 0, 0, pruner.SLICE_PAUSE_SECONDS]
    assert Job.objects.count() == 6
