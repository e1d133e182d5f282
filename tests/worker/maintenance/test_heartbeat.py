"""The heartbeat's claim deadline and retries. Renewal itself is tested in db/test_leases.py and db/test_fence.py."""

import psycopg
import pytest

from django_pgqueue.worker.maintenance.heartbeat import Heartbeat
from django_pgqueue.worker.maintenance.loop import MaintenanceThread
from tests.support.helpers import claim_jobs, row, second_connection, sql, worker_config
from tests.support.jobs import enqueue_jobs
from tests.support.workers.stand_ins import FakeChild

pytestmark = pytest.mark.django_db(transaction=True)


def test_a_renewal_without_claims_does_not_extend_the_claim_deadline_during_an_outage(session):
    idle = FakeChild()
    heartbeat = Heartbeat(worker_config(), session, children=lambda: [idle])
    heartbeat.renew()
    before = idle.vitals().claims_until
    session.failed(psycopg.OperationalError("connection refused"))

    heartbeat.renew()

    assert idle.vitals().claims_until == before


def test_a_claim_whose_row_was_locked_is_renewed_long_before_the_next_heartbeat():
    enqueue_jobs(2)
    locked, other = claims = claim_jobs(2, lease_seconds=5)
    child = FakeChild(claims=claims, owner="worker")
    thread = MaintenanceThread(worker_config(), "test", children=lambda: [child])
    with second_connection() as holder:
        sql(holder, "BEGIN; SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked.job_id])
        thread._do(thread._renewing)
    before = [row(claim.job_id, "lease_until") for claim in (locked, other)]
    assert not child.vitals().leased_until
    assert thread._retrying_renewal.next_at < thread._renewing.next_at - 10

    thread._do(thread._retrying_renewal)

    thread.session.close()
    assert row(locked.job_id, "lease_until") > before[1] > before[0]
    assert row(other.job_id, "lease_until") == before[1]
    assert child.vitals().leased_until
    assert thread._retrying_renewal.next_at == float("inf")
