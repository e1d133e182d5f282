"""A child keeps its worker's declaration of schedules in the database."""

import pytest

from django_pgqueue.models import Declaration
from django_pgqueue.worker.child import schedule_sync
from tests.support.helpers import wait_until, worker_config

pytestmark = pytest.mark.django_db(transaction=True)


def test_lost_declaration_is_written_again_without_a_reconnect(monkeypatch):
    """A restore, or a failover behind a pooler, can lose the row while the worker's connections stay open."""
    definitions = {"nightly": {"fingerprint": "a"}}
    monkeypatch.setattr(schedule_sync, "REPEAT_SECONDS", 0.05)
    sync = schedule_sync.ScheduleSync(worker_config(), "a")
    sync.start_with(schedule_sync.DeclaredSchedules(definitions, is_complete=True))
    try:
        wait_until(Declaration.objects.exists, "the declaration")

        Declaration.objects.all().delete()

        wait_until(Declaration.objects.exists, "the declaration to be written again")
    finally:
        sync.stop()
        sync.join()
    assert Declaration.objects.get(worker="a").definitions == definitions
