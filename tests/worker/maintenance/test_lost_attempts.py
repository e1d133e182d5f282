"""An attempt that ends with its process has a wait time and a run time in the statistics, like any other."""

import time

import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.models import Job
from django_pgqueue.worker.ipc.claim_table import ClaimState
from django_pgqueue.worker.maintenance import recovery
from django_pgqueue.worker.maintenance.heartbeat import Heartbeat
from django_pgqueue.worker.maintenance.recovery import DeadChild, DeadChildren, DeadWorkers
from django_pgqueue.worker.maintenance.stats_writer import StatsWriter
from django_pgqueue.worker.quarantine import Quarantine
from tests.support.helpers import claim_one, run_sql, worker_config
from tests.support.jobs import enqueue

pytestmark = pytest.mark.django_db(transaction=True)

OWNER = "host:1:abc"
HOUR = 3_600


def claim_earlier(hours):
    """Return the claim of a job that was claimed *hours* ago, after waiting for one hour."""
    enqueue()
    claim_one(owner=f"{OWNER}/1")
    [claim] = run_sql(
        "UPDATE django_pgqueue_job SET claimed_at = now() - %(hours)s * interval '1h',"
        " available_at = now() - (%(hours)s + 1) * interval '1h' RETURNING id, claim_version",
        {"hours": hours},
    )
    return Claim(*claim)


def recover_child(session, claim, **state):
    """Recover a child that died one hour ago, and write the statistics."""
    writer, died_at = StatsWriter(session), time.monotonic() - HOUR
    child = DeadChild(OWNER, "pgqueue child abc", [ClaimState(claim, **state)], "SIGKILL", died_at, blames_tasks=True)
    DeadChildren(worker_config(), session, Quarantine("recovered"), writer.add_lost).recover(child)
    writer.append()


def counted_hours():
    [task] = Job.objects.stats().tasks
    assert task.retried + task.failed == task.waited.count == task.ran.count == 1
    return round(task.waited.seconds / HOUR, 1), round(task.ran.seconds / HOUR, 1)


def test_an_attempt_runs_until_its_child_dies(session):
    recover_child(session, claim_earlier(hours=3), started=True)

    assert counted_hours() == (1, 2)


def test_a_job_that_its_child_never_started_is_not_counted(session):
    recover_child(session, claim_earlier(hours=3), started=False)

    assert Job.objects.stats().tasks == []


@pytest.mark.parametrize(("expired_hours_ago", "ran_hours"), [(1, 3), (4.5, 0)])
def test_an_attempt_runs_until_the_last_heartbeat_of_its_worker(session, monkeypatch, expired_hours_ago, ran_hours):
    monkeypatch.setattr(recovery, "CONFIRM_SECONDS", 0.0)
    config, writer = worker_config(lease=HOUR), StatsWriter(session)
    claim_earlier(hours=5)
    run_sql("UPDATE django_pgqueue_job SET lease_until = now() - %s * interval '1h'", [expired_hours_ago])

    heartbeat = Heartbeat(config, session, children=list)
    DeadWorkers(config, session, heartbeat, Quarantine("recovered"), writer.add_lost).recover()
    writer.append()

    assert counted_hours() == (1, ran_hours)
