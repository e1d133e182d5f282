"""Migration 0049 drops ``pgqueue_needed_jobs()``, which 0.21.0 installs but never calls."""

import pytest
from django.core.management import call_command

from tests.support.helpers import actor, run_sql, sql, wait_until

FUNCTION = "SELECT 1 FROM pg_proc WHERE proname = 'pgqueue_needed_jobs'"
JOBS = "SELECT args ->> 0, status FROM django_pgqueue_job WHERE task_path = 'parcels.tasks.track' ORDER BY id"
ENQUEUE = """
from parcels.tasks import track

track.using(depends_on=track.enqueue(1)).enqueue(0)
track.using(depends_on=track.enqueue(2)).enqueue(3)
"""
DOCTOR = """
from django_pgqueue.monitoring.doctor import examine

print(*(each.text for each in examine("default") if each.kind == "missing_trigger"), end="")
"""


@pytest.mark.system
@pytest.mark.django_db(transaction=True)
def test_the_function_is_restored_and_dropped_while_the_tables_are_locked():
    with actor() as other:
        sql(other, "BEGIN; LOCK django_pgqueue_job, django_pgqueue_jobdependency IN EXCLUSIVE MODE")
        call_command("migrate", "django_pgqueue", "0049", "--fake", verbosity=0)  # Later migrations may need locks.
        try:
            call_command("migrate", "django_pgqueue", "0048", verbosity=0)
            restored = run_sql(FUNCTION)
        finally:
            call_command("migrate", "django_pgqueue", "0049", verbosity=0)
            call_command("migrate", "django_pgqueue", "--fake", verbosity=0)

    assert (restored, run_sql(FUNCTION)) == ([(1,)], [])


@pytest.mark.history
def test_0_21_0_runs_and_prunes_without_the_function_and_its_migrate_restores_it(site, start_worker):
    site.install()
    site.migrate()
    site.install("0.21.0")
    site.shell(ENQUEUE)
    site.python("-m", "django", "runworker", "--burst")
    sql(site.database, "UPDATE django_pgqueue_job SET finished_at = finished_at - interval '8 days'")

    worker = start_worker(**site.environment)
    wait_until(lambda: sql(site.database, JOBS) == [("1", "done"), ("0", "failed")], "the pruning")

    assert worker.stop() == 0
    assert sql(site.database, FUNCTION) == []
    assert site.shell(DOCTOR).endswith("are missing: function pgqueue_needed_jobs.")
    site.migrate()
    assert site.shell(DOCTOR) == ""
    site.install()
    site.python("-m", "django", "migrate", "django_pgqueue", "0048")
    site.migrate()
    assert sql(site.database, FUNCTION) == []
