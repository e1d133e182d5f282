"""Pruning a batch reads a few rows and pages for each job, whatever the planner believes, and writes to no other."""

import pytest
from django.db import connection, transaction

from django_pgqueue.db import pruning
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.models import Job, querysets
from django_pgqueue.models.statuses import CURRENT_SETTINGS_SQL
from tests.support.app.tasks import nothing
from tests.support.database.reads import pages_read_by, rows_read_by
from tests.support.database.rows import ago
from tests.support.helpers import run_sql

JOBS = 5_000
STEP_ROWS = 100  # With 50 steps, anything that each step reads in full is obvious.
TABLES = ("django_pgqueue_job", "django_pgqueue_jobdependency", "django_pgqueue_jobattempt")

ATTEMPTS_SQL = """
INSERT INTO django_pgqueue_jobattempt (job_id, claim_version, attempt, outcome, counted, error_class, fingerprint,
                                       message, traceback, worker, started_at, ended_at)
SELECT id, 1, 1, 'error', true, '', '', '', '', '', now(), now() FROM django_pgqueue_job WHERE mod(id, 10) = 0
"""


def enqueue_batch(size):
    return nothing.using(depends_on=nothing.enqueue_many([[]] * size)).enqueue()


def finish_all():
    Job.objects.update(status="done", dependency_wait=None, lane_state=None, created_at=ago(900), finished_at=ago(900))


def analyze():
    run_sql(f"VACUUM ANALYZE {', '.join(TABLES)}")


def prune_as_a_worker():
    pruned = pruning.Pruned(0, 0, False)
    while not pruned.finished:
        with transaction.atomic():
            run_sql(PLANNER_SETTINGS_SQL)
            pruned = pruning.prune(connection, pruned.last_id, 60, STEP_ROWS)


@pytest.fixture(params=["python", "command", "worker"])
def prune(request, pgqueue, monkeypatch, transactional_db):
    monkeypatch.setattr(querysets, "BATCH_ROWS", STEP_ROWS)
    for table in TABLES:
        run_sql(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
    run_sql(f"TRUNCATE {', '.join(TABLES)} CASCADE")
    run_sql("DELETE FROM pg_statistic WHERE starelid = ANY(%s::regclass[])", [list(TABLES)])
    connection.close()  # The session has kept plans.
    yield {
        "python": lambda: Job.objects.prune(60),
        "command": lambda: pgqueue("prune", "--older-than", "1m"),
        "worker": prune_as_a_worker,
    }[request.param]
    for table in TABLES:
        run_sql(f"ALTER TABLE {table} RESET (autovacuum_enabled)")


def without_statistics(prune):
    pass


def after_an_earlier_batch_was_deleted(prune):
    """The tables and their indexes keep their size, but are known to have few rows."""
    enqueue_batch(JOBS)
    analyze()
    run_sql("DELETE FROM django_pgqueue_job")
    enqueue_batch(2)
    finish_all()
    analyze()


def with_plans_from_when_the_tables_were_small(prune):
    enqueue_batch(30)
    analyze()
    for _ in range(6):
        enqueue_batch(2)
        finish_all()
        prune()


@pytest.mark.system
@pytest.mark.versions
@pytest.mark.parametrize(
    "mislead", [without_statistics, after_an_earlier_batch_was_deleted, with_plans_from_when_the_tables_were_small]
)
def test_the_cost_of_each_job_is_bounded(prune, mislead):
    mislead(prune)
    enqueue_batch(JOBS)
    finish_all()
    run_sql(ATTEMPTS_SQL)
    rows = []

    pages = pages_read_by(lambda: rows.append(rows_read_by(prune)))

    assert not Job.objects.exists()
    assert rows[0] < 30 * JOBS and pages < 70 * JOBS


@pytest.mark.django_db
@pytest.mark.parametrize("is_dry_run", [False, True])
def test_the_callers_transaction_keeps_its_planner_settings(is_dry_run):
    enqueue_batch(2)
    finish_all()
    run_sql("SET LOCAL enable_seqscan = on; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = on")

    assert (Job.objects.dry_run() if is_dry_run else Job.objects).prune(60) == 3

    assert run_sql(CURRENT_SETTINGS_SQL) == [("on", "off", "on")]


@pytest.mark.django_db(transaction=True)
def test_a_worker_does_not_lock_the_jobs_that_a_summary_needs():
    versions = "SELECT id, xmax::text FROM django_pgqueue_job ORDER BY id"
    summary = enqueue_batch(3)
    finish_all()
    Job.objects.filter(pk=summary.job_id).update(status="cancelled")
    before = run_sql(versions)

    prune_as_a_worker()

    assert run_sql(versions) == before
