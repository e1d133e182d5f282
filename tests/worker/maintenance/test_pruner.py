"""Pruning deletes old done jobs in batches, without waiting for locks, and keeps everything else."""

import logging
from datetime import timedelta
from unittest.mock import Mock

import pytest
from django.db import connections, transaction
from django.utils import timezone
from psycopg.errors import QueryCanceled

from django_pgqueue.core.outcomes import ErrorRecord, Failed, Released, Retried, Succeeded
from django_pgqueue.core.states import FINISHED
from django_pgqueue.db import pruning
from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.models.querysets import BATCH_ROWS
from django_pgqueue.worker.maintenance import pruner
from django_pgqueue.worker.maintenance.pruner import Pruner
from tests.support.helpers import (
    InThread,
    actor,
    claim_jobs,
    claim_of,
    claim_one,
    make_due,
    pausing,
    run_sql,
    second_connection,
    sql,
    worker_config,
    worker_session,
)
from tests.support.jobs import enqueue, enqueue_jobs

two_connections = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")
WEEK = 7 * 24 * 3600.0


def done_jobs(count, age=timedelta(days=8)):
    """Create done jobs that were enqueued and finished *age* ago, and return their ids."""
    return finished_jobs(count, age, "done")


def finished_jobs(count, age=timedelta(days=8), status="done"):
    ids = enqueue_jobs(count)
    timestamp = timezone.now() - age
    Job.objects.filter(pk__in=ids).update(status=status, finished_at=timestamp, created_at=timestamp)
    return ids


def remaining_ids():
    return list(Job.objects.order_by("pk").values_list("pk", flat=True))


def walk(connection, limit=1_000):
    """Walk the table once as a worker does, and return how many jobs each step deleted."""
    steps, after = [], 0
    while True:
        pruned = pruning.prune(connection, after, WEEK, limit)
        steps.append(pruned.deleted)
        if pruned.finished:
            return steps
        after = pruned.last_id


PRUNERS = {
    "queryset": lambda: Job.objects.all().prune(WEEK),
    "walk": lambda: sum(walk(connections["default"])),
    "walk in small steps": lambda: sum(walk(connections["default"], 2)),
}


@pytest.mark.django_db
@pytest.mark.parametrize("prune", PRUNERS.values(), ids=PRUNERS)
def test_only_done_jobs_that_are_old_enough_are_deleted(prune):
    """Live and failed jobs are kept whatever their age."""
    old = done_jobs(3)
    fresh = done_jobs(2, timedelta(days=6))
    long_ago = timezone.now() - timedelta(days=999)
    others = []
    for status in ("pending", "blocked", "held", "running", "failed", "cancelled"):
        [job_id] = enqueue_jobs(1)
        Job.objects.filter(pk=job_id).update(
            status=status,
            created_at=long_ago,
            available_at=long_ago,
            finished_at=long_ago if status in ("failed", "cancelled") else None,
            lease_until=long_ago if status == "running" else None,
            claimed_at=long_ago,
            claimed_by="x",
        )
        others.append(job_id)
    more = done_jobs(2)

    deleted = prune()

    assert deleted == len(old) + len(more)
    assert remaining_ids() == fresh + others
    assert prune() == 0


@pytest.mark.django_db
@pytest.mark.parametrize("prune", PRUNERS.values(), ids=PRUNERS)
def test_only_the_attempts_of_deleted_jobs_are_deleted(prune):
    old, kept = enqueue(), enqueue()
    for _ in range(2):
        claims = claim_jobs(2)
        Job.objects.settle([Retried(claims[0], 0, ERROR), Released(claims[1], started=True)])
    Job.objects.settle([Succeeded(claim) for claim in claim_jobs(2)])
    timestamp = timezone.now() - timedelta(days=8)
    Job.objects.filter(pk=old).update(finished_at=timestamp, created_at=timestamp)

    assert prune() == 1

    assert remaining_ids() == [kept]
    assert list(JobAttempt.objects.values_list("job", flat=True)) == [kept, kept]


@pytest.mark.django_db
def test_an_empty_table_is_walked_at_once():
    assert pruning.prune(connections["default"], 0, WEEK, 1_000) == (0, None, True)
    assert Job.objects.all().prune(WEEK) == 0


@pytest.mark.django_db
def test_each_step_reads_a_limited_slice_of_the_primary_key():
    ids = done_jobs(7)
    connection = connections["default"]

    steps = [pruning.prune(connection, 0, WEEK, 3)]
    while not steps[-1].finished:
        steps.append(pruning.prune(connection, steps[-1].last_id, WEEK, 3))

    assert [tuple(step) for step in steps] == [(3, ids[2], False), (3, ids[5], False), (1, ids[6], True)]
    assert remaining_ids() == []


@pytest.mark.django_db
def test_a_walk_ends_at_recently_created_jobs():
    """No job after a slice that was created within the retention period can be old enough."""
    done_jobs(2)
    enqueue_jobs(2)
    young = enqueue_jobs(6)

    steps = walk(connections["default"], 2)

    assert steps == [2, 0]
    assert remaining_ids()[-6:] == young


@pytest.mark.django_db
def test_a_walk_continues_past_old_jobs_that_it_must_keep():
    """Dead letters at the start of the table don't hide the jobs after them."""
    blocked_by = done_jobs(5)
    Job.objects.filter(pk__in=blocked_by).update(status="failed")
    old = done_jobs(2)

    assert walk(connections["default"], 2) == [0, 0, 1, 1]
    assert remaining_ids() == blocked_by
    assert not Job.objects.filter(pk__in=old).exists()


@pytest.mark.django_db
@pytest.mark.parametrize("prune", PRUNERS.values(), ids=PRUNERS)
def test_age_is_measured_from_finished_at(prune):
    """The job was created before the retention period and finished within it."""
    [job_id] = done_jobs(1)
    Job.objects.filter(pk=job_id).update(finished_at=timezone.now())

    assert prune() == 0
    assert remaining_ids() == [job_id]


@pytest.mark.system
@pytest.mark.django_db
@pytest.mark.parametrize("prune", PRUNERS.values(), ids=PRUNERS)
@pytest.mark.parametrize("column", ["created_at", "finished_at", "available_at"])
@pytest.mark.parametrize("timestamp", ["infinity", "-infinity", "10000-01-01"])
def test_timestamps_outside_the_datetime_range_do_not_break_pruning(prune, column, timestamp):
    """Only handwritten SQL can set these."""
    ids = done_jobs(3)
    run_sql(f"UPDATE django_pgqueue_job SET {column} = %s WHERE id = %s", [timestamp, ids[1]])

    prune()

    assert remaining_ids() == (ids[1:2] if column == "finished_at" and timestamp != "-infinity" else [])


@pytest.mark.django_db
def test_a_queryset_prunes_only_its_own_jobs():
    mail = enqueue(queue_name="mail")
    other = done_jobs(2)
    timestamp = timezone.now() - timedelta(days=8)
    Job.objects.filter(pk=mail).update(status="done", finished_at=timestamp)

    assert Job.objects.filter(queue_name="mail").order_by("-finished_at").prune(WEEK) == 1
    assert remaining_ids() == other
    assert Job.objects.filter(pk__in=other, failed_attempts__isnull=True).prune(0) == 2


@pytest.mark.django_db
def test_a_sliced_queryset_prunes_only_its_own_old_jobs():
    old = done_jobs(3)
    fresh = done_jobs(2, timedelta(days=6))

    assert Job.objects.order_by("-pk")[:3].prune(timedelta(seconds=WEEK)) == 1
    assert remaining_ids() == [*old[:2], *fresh]


@pytest.mark.django_db
@pytest.mark.parametrize("order", [lambda jobs: jobs, lambda jobs: jobs.reverse()], ids=["as it is", "reversed"])
def test_more_jobs_than_a_batch_are_all_pruned(order):
    done_jobs(BATCH_ROWS + 3)

    assert order(Job.objects.all()).prune(WEEK) == BATCH_ROWS + 3
    assert remaining_ids() == []


@pytest.mark.django_db
@pytest.mark.parametrize("statuses", [["failed"], ["cancelled"], ["done", "failed", "cancelled"]], ids=str)
def test_finished_jobs_of_other_statuses_are_deleted_when_asked_for(statuses):
    """This lets each status have its own retention period."""
    old = {status: finished_jobs(2, status=status) for status in FINISHED}
    for status in FINISHED:
        finished_jobs(1, timedelta(days=6), status)

    deleted = Job.objects.all().prune(WEEK, statuses=statuses)

    assert deleted == 2 * len(statuses)
    assert [status for status in FINISHED if not Job.objects.filter(pk__in=old[status]).exists()] == statuses
    assert Job.objects.count() == 9 - deleted


@pytest.mark.django_db
@pytest.mark.parametrize("statuses", [["pending"], ["done", "running"], ["lost"], "failed"])
def test_only_finished_statuses_can_be_pruned(statuses):
    done_jobs(1)

    with pytest.raises(ValueError, match=r"done.*failed.*cancelled"):
        Job.objects.all().prune(0, statuses=statuses)

    assert Job.objects.count() == 1


@pytest.mark.django_db
def test_pruning_joins_the_callers_transaction():
    ids = done_jobs(2)

    with transaction.atomic():
        assert Job.objects.all().prune(WEEK) == 2
        transaction.set_rollback(True)

    assert remaining_ids() == ids


@pytest.mark.django_db
def test_dead_letters_are_never_pruned():
    enqueue()
    Job.objects.settle([Failed(claim_of(claim_one()), ERROR)])
    run_sql("UPDATE django_pgqueue_job SET finished_at = '-infinity', created_at = '-infinity'")

    assert [prune() for prune in PRUNERS.values()] == [0, 0, 0]


# ---- Concurrency


@two_connections
@pytest.mark.parametrize("prune", PRUNERS.values(), ids=PRUNERS)
@pytest.mark.parametrize("lock", ["FOR UPDATE", "FOR KEY SHARE"])
def test_a_locked_row_is_skipped(prune, lock):
    """A foreign key check locks the row too."""
    ids = done_jobs(5)
    with second_connection() as reader:
        sql(reader, "BEGIN")
        sql(reader, f"SELECT 1 FROM django_pgqueue_job WHERE id = %s {lock}", [ids[2]])
        during = prune()

    assert during == 4
    assert remaining_ids() == [ids[2]]
    assert prune() == 1


@two_connections
def test_two_pruners_share_the_jobs_and_neither_waits():
    """They don't deadlock, whatever order each finds the jobs in."""
    ids = done_jobs(10)
    with actor() as a, actor() as b:
        for connection in (a, b):
            sql(connection, "BEGIN")
        first = pruning.prune(a, 0, WEEK, 6).deleted
        second = pruning.delete_finished(b, ids[::-1], ["done"], WEEK)
        third = pruning.prune(b, 0, WEEK, 1_000).deleted
        for connection in (a, b):
            sql(connection, "COMMIT")

    assert (first, second, third) == (6, 4, 0)
    assert remaining_ids() == []


@two_connections
def test_many_pruners_at_once_delete_every_job_once():
    done_jobs(600)

    def prune_as_a_worker():
        deleted, after = 0, 0
        with worker_session() as session:
            while True:
                with session.transaction() as connection:
                    pruned = pruning.prune(connection, after, WEEK, 7)
                deleted += pruned.deleted
                if pruned.finished:
                    return deleted
                after = pruned.last_id

    actors = [InThread(prune_as_a_worker) for _ in range(3)]
    actors.append(InThread(lambda: Job.objects.all().prune(WEEK)))

    assert sum(each.result() for each in actors) == 600
    assert remaining_ids() == []


@two_connections
@pytest.mark.slow
def test_a_large_table_is_pruned_in_short_steps():
    """A single DELETE of all rows would exceed the statement_timeout."""
    ids = done_jobs(300_000)
    keep = enqueue()

    with worker_session() as session:
        deleted, after = 0, 0
        while True:
            with session.transaction() as connection:
                connection.execute("SET LOCAL statement_timeout = '2s'")
                pruned = pruning.prune(connection, after, WEEK, 1_000)
            deleted += pruned.deleted
            if pruned.finished:
                break
            after = pruned.last_id

    assert deleted == len(ids)
    assert remaining_ids() == [keep]


@two_connections
@pytest.mark.parametrize("how", ["walk", "ids"])
def test_a_job_that_is_requeued_meanwhile_is_not_deleted(how):
    """Status and age are checked again under the row's lock, not only in the snapshot."""
    revived, younger, old = done_jobs(3)
    with pausing() as pause, actor() as other:
        # The statement has no UPDATE to pause at, so pause it at its DELETE.
        run_sql(
            "CREATE TRIGGER pause_delete BEFORE DELETE ON django_pgqueue_job"
            " FOR EACH STATEMENT EXECUTE FUNCTION pgqueue_test.pause_update()"
        )
        pause.stop(other)
        prune = {
            "walk": lambda: pruning.prune(other, 0, WEEK, 1_000).deleted,
            "ids": lambda: pruning.delete_finished(other, [revived, younger, old], ["done"], WEEK),
        }[how]
        deleting = InThread(prune)
        pause.wait_for_arrival()
        Job.objects.filter(pk=revived).update(status="pending", finished_at=None)
        Job.objects.filter(pk=younger).update(finished_at=timezone.now())
        make_due(revived)
        pause.go_on()
        deleted = deleting.result()

    assert (deleted, remaining_ids()) == (1, [revived, younger])


# ---- The maintenance routine


@two_connections
def test_a_worker_prunes_jobs_of_its_own_and_of_removed_backends_only(session):
    """RETENTION_SECONDS is an option of one backend."""
    for alias in ("default", "reports", "removed"):
        enqueue(backend=alias)
    run_sql("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() - interval '1 h'")

    Pruner(worker_config(retention=60.0, foreign_backends=("reports",)), session).prune()

    assert list(Job.objects.values_list("backend", flat=True)) == ["reports"]


@pytest.fixture
def exports():
    """A project's table with a foreign key to jobs, as Django creates it."""
    reference = "job_id bigint REFERENCES django_pgqueue_job DEFERRABLE INITIALLY DEFERRED"
    run_sql(f'CREATE TABLE "100% exports" (id int, {reference})')
    yield lambda job_id: run_sql('INSERT INTO "100%% exports" VALUES (1, %s)', [job_id])
    run_sql('DROP TABLE "100% exports"')


@two_connections
def test_pruning_skips_jobs_referenced_by_a_foreign_key_and_warns_once(session, exports, caplog):
    """on_delete only exists in Django, so the database refuses the whole statement."""
    pruning = Pruner(worker_config(retention=60.0), session)
    kept, *others = enqueue_jobs(5)
    exports(kept), exports(kept), exports(others[-1])
    run_sql("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() - interval '1 h'")

    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        for _ in range(4):
            pruning.prune()

    assert set(Job.objects.values_list("pk", flat=True)) == {kept, others[-1]}
    [warning] = caplog.records
    assert "'100% exports'" in warning.getMessage() and "BigIntegerField" in warning.getMessage()
    assert "DB_SET_NULL" in warning.getMessage() and "CASCADE" not in warning.getMessage()


@two_connections
def test_the_pruner_does_not_pause_for_jobs_that_it_keeps(session, monkeypatch):
    monkeypatch.setattr(pruner, "PRUNE_ROWS", 2)
    monkeypatch.setattr(pruner.clock, "now", lambda: 0.0)
    ids = enqueue_jobs(8)
    run_sql("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() WHERE id >= %s", [ids[-2]])
    pruning = Pruner(worker_config(retention=0), session)

    assert [pruning.prune() for _ in range(4)] == [0, 0, 0, pruner.SLICE_PAUSE_SECONDS]
    assert Job.objects.count() == 6


@two_connections
def test_after_the_last_slice_the_pruner_pauses_and_starts_again(session):
    [slow], _ = enqueue_jobs(1), done_jobs(1)
    pruning = Pruner(worker_config(retention=0), session)

    pause = pruning.prune()
    Job.objects.filter(pk=slow).update(status="done", finished_at=timezone.now() - timedelta(days=1))
    pruning.prune()

    assert pause >= pruner.PRUNE_PAUSE_SECONDS / 2
    assert remaining_ids() == []


@two_connections
def test_a_timeout_reaches_the_caller_and_the_next_slice_has_the_smaller_size(session, monkeypatch):
    ids = done_jobs(3)
    routine = Pruner(worker_config(retention=0), session)
    with monkeypatch.context() as patch, pytest.raises(QueryCanceled):
        patch.setattr(pruning, "prune", Mock(side_effect=QueryCanceled))
        routine.prune()

    routine.batch.rows = 2
    routine.prune()

    assert remaining_ids() == ids[2:]
