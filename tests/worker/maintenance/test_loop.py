"""The maintenance thread keeps its routines running, during and after a database outage."""

import logging
import time
from datetime import timedelta

import psycopg
import pytest
from django.utils import timezone

from django_pgqueue.models import Job
from django_pgqueue.worker.maintenance.loop import MaintenanceThread
from django_pgqueue.worker.maintenance.scheduler import Scheduler
from tests.support.helpers import row, run_sql, wait_until, worker_config
from tests.support.jobs import enqueue

pytestmark = pytest.mark.django_db(transaction=True)


def refuse_connection(*args):
    raise psycopg.OperationalError("connection refused")


def test_the_end_of_an_outage_is_logged_only_after_the_database_has_answered(monkeypatch, caplog):
    thread = MaintenanceThread(worker_config(), "test", children=list)
    thread._heartbeat.renewed_at -= 1_000  # so that recovery waits for a renewal, and there is nothing to renew
    monkeypatch.setattr(thread, "_sleep", lambda seconds: None)
    with monkeypatch.context() as patch, caplog.at_level(logging.INFO, "django_pgqueue"):
        patch.setattr(thread.session, "_connect", refuse_connection)
        for routine in [*reversed(thread._routines), *thread._routines]:
            thread._do(routine)
        assert [record.getMessage()[:29] for record in caplog.records] == ["The database is not available"]

    with caplog.at_level(logging.INFO, "django_pgqueue"):
        for routine in thread._routines:
            thread._do(routine)

    assert [record.getMessage()[:31] for record in caplog.records[1:]] == ["The database is available again"]
    thread.session.close()


def test_the_reconnect_pause_is_no_longer_than_the_renewal_interval(monkeypatch):
    """This matters with short leases, because other workers wait no longer than a lease."""
    thread = MaintenanceThread(worker_config(lease=3.0), "test", children=list)
    pauses = []
    monkeypatch.setattr(thread, "_sleep", pauses.append)
    monkeypatch.setattr(thread.session, "_connect", refuse_connection)

    for _ in range(20):
        thread._do(thread._reporting)

    assert max(pauses) == 1.0


def test_leases_are_renewed_as_soon_as_the_database_is_back(monkeypatch):
    """The children can't claim until then."""
    thread = MaintenanceThread(worker_config(), "test", children=list)
    monkeypatch.setattr(thread, "_sleep", lambda seconds: None)
    thread._do(thread._renewing)
    with monkeypatch.context() as patch:
        patch.setattr(thread.session, "_connect", refuse_connection)
        thread._do(thread._reporting)
    assert thread._renewing.next_at > time.monotonic()

    thread._do(thread._reporting)

    assert thread._renewing.next_at <= time.monotonic()
    thread.session.close()


def test_other_routines_run_while_ticks_are_due(monkeypatch):
    """Otherwise the worker would look dead while it backfills a day of missed="all"."""
    monkeypatch.setattr(Scheduler, "run_once", lambda self: 0.0)
    thread = MaintenanceThread(worker_config(), "test", children=list)
    thread.start()
    try:
        wait_until(lambda: run_sql("SELECT name FROM django_pgqueue_worker WHERE name = 'test'"))
    finally:
        thread.stop(10)


def test_the_poll_starts_the_expiry_of_waiting_jobs_and_they_are_counted():
    job_id = enqueue(expires_at=timezone.now() - timedelta(seconds=1))
    thread = MaintenanceThread(worker_config(), "test", children=list)
    thread._expirer.expire()
    assert row(job_id, "status") == ("pending",)

    thread._watch_pauses()
    thread._expirer.expire()

    thread.stats_writer.append()
    thread.session.close()
    assert row(job_id, "status", "cancel_reason") == ("cancelled", "expired")
    assert [(task.expired, task.done) for task in Job.objects.stats().tasks] == [(1, 0)]


@pytest.mark.parametrize("table", ["schedule", "effect", "quotastate"])
def test_a_missing_optional_table_is_logged_once_and_stops_nothing(table, caplog):
    caplog.set_level("INFO", "django_pgqueue")
    thread = MaintenanceThread(worker_config(), "test", children=list)

    def run_all():
        for routine in thread._routines:
            thread._do(routine)

    run_sql(f"ALTER TABLE django_pgqueue_{table} RENAME TO not_migrated_yet")
    try:
        run_all()
        run_all()
    finally:
        run_sql(f"ALTER TABLE not_migrated_yet RENAME TO django_pgqueue_{table}")
    run_all()
    thread.session.close()

    waiting, running = caplog.messages
    assert "cannot run yet" in waiting and "manage.py migrate" in waiting
    assert running.endswith("are now running.")
