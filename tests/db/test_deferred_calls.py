"""With replace and debounce, the last call is always processed, even if it arrives after the job has started."""

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_pgqueue.core.outcomes import Claim, Failed, Released, Retried, Succeeded
from django_pgqueue.db import deferred_calls
from django_pgqueue.db import enqueue as enqueueing
from django_pgqueue.db.finalize import finalize
from django_pgqueue.db.limits import admission
from django_pgqueue.models import DeferredCall, Job, LaneCall, querysets
from django_pgqueue.testing import run_jobs
from tests.support.app.model_tasks import price, put, put_later, receipt, step
from tests.support.app.worker_tasks import mark_and_wait_for
from tests.support.database.rows import HOUR, ago, locked, unchanged, update, without_triggers
from tests.support.features.limits import ERROR, admit, finish_job, make_checks_due
from tests.support.helpers import (
    InThread,
    backend,
    claim_one,
    database_alias,
    pid_of,
    row,
    run_sql,
    second_connection,
    sql,
    wait_for_waiter,
)
from tests.support.jobs import enqueue, insert
from tests.support.workers.processes import barrier, wait_for_mark

pytestmark = pytest.mark.django_db(transaction=True)


def ran():
    return [result.args[0] for result in run_jobs()]


def waiting():
    return list(Job.objects.filter(status__in=["pending", "blocked"]).values_list("args__0", flat=True))


@pytest.fixture
def running():
    price.enqueue(1)
    return claim_one().claim


@pytest.mark.parametrize("action", ["succeed", "fail", "cancel", "delete"])
def test_the_last_call_is_enqueued_when_the_job_ends(running, action):
    results = [price.enqueue(version) for version in (2, 3)]
    assert {(result.job_id, result.created) for result in results} == {(running.job_id, False)}
    assert Job.objects.count() == 1

    if action in ("cancel", "delete"):
        getattr(Job.objects.filter(pk=running.job_id), action)()
    else:
        Job.objects.settle([Succeeded(running) if action == "succeed" else Failed(running, ERROR)])

    assert (waiting(), DeferredCall.objects.count()) == ([3], 0)


def test_a_call_waits_for_the_retry_of_the_job(running):
    finish_job(running, Retried, 0, ERROR)

    price.enqueue(2)

    assert ran() == [1, 2]


def test_keep_still_drops_the_call():
    receipt.enqueue(1)
    claim = claim_one().claim

    receipt.enqueue(2)
    finish_job(claim)

    assert ran() == []


@pytest.mark.parametrize("binds_on_the_server", [False, True])
@pytest.mark.parametrize("has_started", [False, True])
def test_every_option_of_the_new_call_applies(settings, has_started, binds_on_the_server):
    tomorrow = timezone.now() + timedelta(days=1)
    with database_alias("binding", server_side_binding=binds_on_the_server):
        settings.TASKS = {"default": backend(), "other": backend(DATABASE="binding", MAX_ATTEMPTS=9)}
        task = mark_and_wait_for.using(job_key="k", if_exists="replace")
        task.enqueue("old", 1)
        claims = [claim_one().claim] if has_started else []

        options = {"queue_name": "email", "priority": 7, "run_after": tomorrow, "order_key": "o", "backend": "other"}
        task.using(**options).enqueue(note="new", key=2)
        Job.objects.settle([Succeeded(claim) for claim in claims])

    columns = ("args", "kwargs", "queue_name", "priority", "available_at", "lane", "backend", "max_attempts")
    assert row(Job.objects.get(status="blocked").pk, *columns) == (
        *([], {"note": "new", "key": 2}, "email", 7, tomorrow, "order:o", "other", 9),
    )


def test_max_delay_counts_from_the_first_deferred_call():
    put_later.enqueue(1)
    Job.objects.update(available_at=timezone.now())
    claim = claim_one().claim
    put_later.enqueue(2)
    first_at = timezone.now() - timedelta(seconds=40)
    DeferredCall.objects.update(created_at=first_at)
    for version in (3, 4, 5):
        put_later.enqueue(version)
    admit()
    assert DeferredCall.objects.count() == 2  # the first and the last

    finish_job(claim)

    assert Job.objects.values_list("args", "available_at").get(status="blocked") == (
        [5],
        first_at + timedelta(seconds=50),
    )


def test_a_later_call_that_replaces_the_job_supersedes_a_deferred_one(running):
    price.enqueue(2)
    finish_job(running, Released)

    price.enqueue(3)

    assert ran() == [3]


# ---- with an order key


def test_replaced_job_takes_the_position_of_the_newest_call():
    for task, version in ((put, 1), (step, 2), (put, 3), (step, 4)):
        task.enqueue(version)
        admit()

    assert ran() == [2, 3, 4]


def test_deferred_call_is_ordered_before_later_jobs():
    put.enqueue(1)
    claim = claim_one().claim
    for task, version in ((step, 2), (put, 3), (step, 4)):
        task.enqueue(version)

    finish_job(claim)

    assert ran() == [2, 3, 4]


def test_debounced_job_keeps_its_position_until_it_is_due():
    first = put_later.enqueue(1)
    step.enqueue(2)
    assert ran() == []

    Job.objects.filter(pk=first.id).update(available_at=timezone.now())

    assert ran() == [1, 2]


# ---- transactions


def test_a_call_that_is_rolled_back_is_not_enqueued(running):
    price.enqueue(2)
    with transaction.atomic():
        price.enqueue(3)
        transaction.set_rollback(True)

    finish_job(running)

    assert ran() == [2]


def test_a_job_renews_and_ends_while_the_caller_has_not_committed(running):
    with database_alias("worker"), transaction.atomic():
        price.enqueue(2)

        assert Job.objects.db_manager("worker").renew([running]) == {running.job_id}
        assert Job.objects.db_manager("worker").settle([Succeeded(running)]).finalized

    assert ran() == [2]


def test_a_caller_that_loses_the_race_with_a_claim_does_not_keep_the_row_locked():
    job_id = price.enqueue(1).job_id
    with database_alias("worker") as worker:
        jobs, worker_pid = Job.objects.db_manager("worker"), pid_of(worker)
        worker.inc_thread_sharing()
        sql(worker, "BEGIN")
        sql(worker, "SELECT FROM django_pgqueue_job FOR NO KEY UPDATE")

        def claim_when_waited_for():
            wait_for_waiter(worker_pid)
            claimed = (
                "status = 'running', claimed_by = 'w', claimed_at = now(), started_at = now(), lease_until = now()"
            )
            sql(worker, f"UPDATE django_pgqueue_job SET {claimed}; COMMIT")

        claiming = InThread(claim_when_waited_for)
        with transaction.atomic():
            assert not price.enqueue(2).created
            claiming.result()

            assert jobs.renew([Claim(job_id, 0)]) == {job_id}


def test_call_is_not_lost_if_the_job_is_finalized_concurrently(running):
    """The job's trigger does not see the call, and the call's first check does not see the job's outcome."""
    with second_connection() as ender:
        with transaction.atomic():
            price.enqueue(2)
            sql(ender, "BEGIN")
            finalize(ender, [Succeeded(running)])
        admit()
        sql(ender, "COMMIT")

    make_checks_due()

    assert ran() == [2]


def test_a_worker_does_not_wait_for_a_caller_that_is_taking_the_key(running):
    with database_alias("worker") as worker:
        with transaction.atomic():
            price.enqueue(2)
            Job.objects.db_manager("worker").settle([Succeeded(running)])
        with transaction.atomic():
            assert price.enqueue(3).created

            with transaction.atomic(using="worker"):
                assert admission.admit(worker).next_check_in == admission.LOCKED_JOB_SECONDS

    make_checks_due()
    assert ran() == [3]


def test_a_job_ends_even_if_the_database_refuses_its_deferred_call(running):
    price.enqueue(2)
    run_sql("ALTER TABLE django_pgqueue_job ADD CONSTRAINT not_two CHECK (args <> '[2]')")
    try:
        finish_job(running)
        with transaction.atomic():
            assert "not_two" in str(admission.admit(connection).refused)
    finally:
        run_sql("ALTER TABLE django_pgqueue_job DROP CONSTRAINT not_two")

    make_checks_due()
    assert (row(running.job_id, "status"), ran()) == (("done",), [2])


def test_a_worker_runs_the_deferred_call_without_polling(start_worker):
    task = mark_and_wait_for.using(job_key="k", if_exists="replace")
    start_worker(POLL_SECONDS="3600").wait_ready()
    with barrier(51):
        task.enqueue("first", 51)
        wait_for_mark("first")
        task.enqueue("last", 51)

    wait_for_mark("last ended")


# ---- requeue


@pytest.mark.parametrize(
    ("task", "is_old", "version"),
    [(price, False, 3), (price, True, 3), (receipt.using(if_exists="replace"), False, 3), (receipt, False, 1)],
    ids=["replace", "by an earlier release", "using()", "keep"],
)
def test_requeueing_dead_letters_of_one_key_picks_the_call_that_counts(monkeypatch, task, is_old, version):
    monkeypatch.setattr(querysets, "BATCH_ROWS", 2)
    for each in (1, 2, 3):
        task.enqueue(each)
        finish_job(claim_one().claim, Failed, ERROR)
    if is_old:
        Job.objects.update(if_exists=None)

    changed = Job.objects.requeue()

    assert (changed.changed, changed.key_held, waiting()) == (1, 2, [version])


# ---- beside other keys and tasks

OTHER_KEYS = [{"task_path": "a.a"}, {"job_key": "a"}]


def start(**key):
    return insert("running", **{"job_key": "k"} | key)


def defer(**changes):
    """Make a call whose key a running job holds, and return the id of the deferred call."""
    enqueue(**{"job_key": "k", "if_exists": "replace"} | changes)
    return DeferredCall.objects.latest("pk").pk


def resolve(call_id):
    with transaction.atomic():
        return deferred_calls.resolve(connection, [call_id])


def finish(job_id):
    finish_job(Claim(job_id, 1))


@pytest.fixture
def other_calls():
    """Defer calls of another task and of another key. The test must leave them alone."""
    for key in OTHER_KEYS:
        start(**key)
    with unchanged(*(defer(**key) for key in OTHER_KEYS * 3), model=DeferredCall):
        yield


def test_a_call_is_deferred_once_and_enqueued_by_its_own_holder(other_calls):
    insert("done", job_key="k", started_at=ago(HOUR))
    holder = start()
    before = DeferredCall.objects.count()

    assert resolve(defer(args="[7]")) == {}
    assert DeferredCall.objects.count() == before + 1
    finish(holder)

    assert waiting() == [7]


def test_a_new_job_supersedes_only_the_calls_of_its_key(other_calls):
    enqueue(job_key="k", if_exists="replace", args="[7]")

    assert waiting() == [7]


def test_a_call_whose_key_is_free_is_enqueued_although_others_are_held(other_calls):
    holder, call_id = start(), defer(args="[7]")
    with without_triggers():
        finish(holder)

    assert resolve(call_id) == {}
    assert waiting() == [7]


def test_a_call_that_the_trigger_cannot_enqueue_gets_its_own_check(other_calls):
    holder, call_id = start(), defer()
    DeferredCall.objects.filter(pk=call_id).update(columns={})
    LaneCall.objects.all().delete()

    finish(holder)

    assert LaneCall.objects.get().lane == f"deferred:{call_id}"


def test_only_the_end_of_a_live_job_frees_a_key():
    done, holder, _ = insert("done", job_key="k"), start(), defer()
    LaneCall.objects.all().delete()

    Job.objects.filter(pk=done).delete()
    update(holder, finished_at=None)

    assert not LaneCall.objects.exists()  # an attempt to enqueue the call would have failed and requested one


def test_a_call_replaces_a_holder_that_was_released_in_the_meantime(monkeypatch):
    holder = start()
    defer_sql = enqueueing.defer_sql

    def release_and_defer(variant):
        Job.objects.release([Claim(holder, 1)])
        return defer_sql(variant)

    monkeypatch.setattr(enqueueing, "defer_sql", release_and_defer)

    enqueue(job_key="k", if_exists="replace", args="[7]")

    assert waiting() == [7]


def test_a_call_is_checked_again_if_its_holder_finishes_during_the_check(monkeypatch):
    holder, call_id = start(), defer()
    still_live = deferred_calls._still_live

    def finish_unaware_of_the_call(*arguments):
        with without_triggers():
            finish(holder)
        return still_live(*arguments)

    monkeypatch.setattr(deferred_calls, "_still_live", finish_unaware_of_the_call)

    assert resolve(call_id) == {call_id: None}


def test_a_locked_call_is_not_waited_for():
    start()
    first, busy, _, last = (defer() for _ in range(4))

    with locked(busy, model=DeferredCall):
        resolve(last)

    assert sorted(DeferredCall.objects.values_list("pk", flat=True)) == [first, busy, last]


@pytest.mark.parametrize("offset", [0, 1_000], ids=["taken", "not issued yet"])
def test_a_reserved_id_is_not_used_after_the_sequence_was_set_back(offset):
    holder, _ = start(), defer()
    DeferredCall.objects.update(job_id=holder + offset)

    finish(holder)

    assert holder < Job.objects.get(status="pending").pk < enqueue()


def test_a_deferred_call_joins_the_end_of_its_queue():
    holder, _ = start(), defer()
    earlier = enqueue()

    finish(holder)

    assert claim_one().id == earlier
