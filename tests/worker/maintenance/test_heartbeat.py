"""The heartbeat's claim deadline. Renewal itself is tested in db/test_leases.py and db/test_fence.py."""

from types import SimpleNamespace

import psycopg
import pytest

from django_pgqueue.worker.maintenance.heartbeat import Heartbeat
from tests.support.helpers import worker_config

pytestmark = pytest.mark.django_db(transaction=True)


def test_a_renewal_without_claims_does_not_extend_the_claim_deadline_during_an_outage(session):
    deadlines = []
    idle = SimpleNamespace(held=list, set_vitals=lambda claims_until: deadlines.append(claims_until))
    heartbeat = Heartbeat(worker_config(), session, children=lambda: [idle])
    heartbeat.renew()
    before = deadlines[-1]
    session.failed(psycopg.OperationalError("connection refused"))

    heartbeat.renew()

    assert deadlines[-1] == before
