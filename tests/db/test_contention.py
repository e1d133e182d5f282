"""
Every operation against locked rows, locked tables, and every other operation.

A locked row affects only that row, nothing deadlocks, and what fails on a lock succeeds once it is released. Individual
races are covered by the tests of each operation; this module covers all combinations.
"""

import random
import re
import threading
from collections.abc import Callable
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from inspect import getmembers
from itertools import product
from types import SimpleNamespace
from typing import NamedTuple

import psycopg
import pytest
from django.db import OperationalError, connection, transaction
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import JobBusy
from django_pgqueue.core.edits import Edit
from django_pgqueue.core.outcomes import (
    Cancelled,
    Claim,
    ErrorRecord,
    Failed,
    Held,
    Postponed,
    Released,
    Retried,
    Snoozed,
    Succeeded,
)
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import enqueue as enqueueing
from django_pgqueue.db import finalize as finalizing
from django_pgqueue.db import leases, pruning, workers
from django_pgqueue.db.base import fetch, is_lock_conflict, is_refusal
from django_pgqueue.db.client.pipeline import Pipeline
from django_pgqueue.db.controls import actions, edits, rescheduling
from django_pgqueue.db.finalize import finalize, finalize_isolating_errors
from django_pgqueue.models import Job
from django_pgqueue.models.querysets import Changed
from tests.support.helpers import (
    InThread,
    actor,
    claim_jobs,
    expire_lease,
    job_trigger,
    pid_of,
    row,
    run_sql,
    second_connection,
    sql,
    wait_for_waiter,
    worker_session,
)
from tests.support.jobs import enqueue_jobs, new_job

pytestmark = pytest.mark.django_db(transaction=True)

ERROR = ErrorRecord.plain(ValueError, "no")
EDIT = Edit(args=[3, 4], kwargs={})
MUCH_LATER = datetime(2100, 1, 1, tzinfo=UTC)


# ---- operations


class Operation(NamedTuple):
    """*change* applies to jobs in one of *statuses*, and returns the ids of those that it changed."""

    statuses: tuple[str, ...]
    change: Callable[[psycopg.Connection, list[Claim]], set[int]]
    outcome_of: Callable[[Claim], object] | None = None


def finalizing_with(outcome_of):
    def change(connection, claims):
        result = finalize(connection, [outcome_of(claim) for claim in claims])
        return {outcome.claim.job_id for outcome in result.finalized}

    return Operation(("running",), change, outcome_of)


def operator_action(operation):
    statuses = tuple(status.value for status in operation.from_statuses)
    return Operation(statuses, lambda connection, claims: set(operation.change(connection, ids_of(claims))))


def claim_due(connection, claims):
    ranges = claiming.due(claiming.scan_queues(connection))
    return {job.id for job in claiming.claim(connection, ranges, "worker/2", len(claims), 60)}


def claim_due_of_many_ranges(connection, claims):
    ranges = [*claiming.due(claiming.scan_queues(connection)), claiming.QueueRange("nothing", 0, 0.0, 0, 0.0)]
    return {job.id for job in claiming.claim(connection, ranges, "worker/2", len(claims), 60)}


def claim_express_first(connection, claims):
    ranges = claiming.due(claiming.scan_queues(connection))
    return {job.id for job in claiming.claim(connection, ranges, "worker/2", len(claims), 60, express_first=True)}


def claim_excluding(connection, claims):
    ranges = claiming.due(claiming.scan_queues(connection))
    return {job.id for job in claiming.claim(connection, ranges, "worker/2", len(claims), 60, excluded_ids=[0])}


def claim_isolating_errors(connection, claims):
    ranges = claiming.due(claiming.scan_queues(connection))
    jobs, refused = claiming.claim_isolating_errors(connection, ranges, "worker/2", len(claims), 60)
    assert refused == []
    return {job.id for job in jobs}


def recover(connection, claims):
    return {job.id for job in leases.recover_lost(connection, leases.lock_expired(connection, 100))}


def recover_owned(connection, claims):
    return {job.id for job in leases.recover_lost(connection, leases.lock_owned(connection, "worker", []))}


def hold_while_selected(connection, claims):
    action = actions.while_selected(actions.HOLD, dict.fromkeys(ids_of(claims), "pending"), lambda ids: ids)
    return set(action.change(connection, ids_of(claims)))


def prune_large(connection, claims):
    parameters = {"older_than": 0.0, "foreign_backends": [], "related": 10}
    ids = ids_of(claims)
    return {each for each in ids if fetch(connection, pruning.PRUNE_LARGE_SQL, {**parameters, "id": each})[0][0]}


OPERATIONS = {
    "claim": Operation(("pending",), claim_due),
    "claim from many ranges": Operation(("pending",), claim_due_of_many_ranges),
    "claim express jobs first": Operation(("pending", "express"), claim_express_first),
    "claim excluding jobs": Operation(("pending",), claim_excluding),
    "claim isolating errors": Operation(("pending",), claim_isolating_errors),
    "succeed": finalizing_with(Succeeded),
    "succeed with a result": finalizing_with(lambda claim: Succeeded(claim, "1")),
    "retry": finalizing_with(lambda claim: Retried(claim, 0, ERROR)),
    "snooze": finalizing_with(lambda claim: Snoozed(claim, 0)),
    "hold by its task": finalizing_with(lambda claim: Held(claim, "why")),
    "fail": finalizing_with(lambda claim: Failed(claim, ERROR)),
    "cancel by its task": finalizing_with(lambda claim: Cancelled(claim, ERROR)),
    "release": finalizing_with(Released),
    "postpone": finalizing_with(lambda claim: Postponed(claim, task_path="paused")),
    "interrupt": finalizing_with(lambda claim: Released(claim, started=True)),
    "renew": Operation(("running",), lambda connection, claims: leases.renew(connection, claims, 60)),
    "recover": Operation(("running",), recover),
    "recover_owned": Operation(("running",), recover_owned),
    "hold": operator_action(actions.HOLD),
    "hold while selected": Operation(("pending",), hold_while_selected),
    "unhold": operator_action(actions.UNHOLD),
    "start anyway": operator_action(actions.START_ANYWAY),
    "cancel": operator_action(actions.CANCEL),
    "requeue": operator_action(actions.REQUEUE),
    "edit and requeue": operator_action(edits.Editor(EDIT, {}).action),
    "discard": operator_action(actions.DISCARD),
    # These leave their jobs in a status that other operations would find, so they have jobs of their own.
    "run now": operator_action(actions.RUN_NOW)._replace(statuses=("scheduled",)),
    "move": operator_action(actions.move_to("elsewhere", None))._replace(statuses=("scheduled",)),
    "edit": operator_action(edits.WaitingEditor(EDIT, {}).action)._replace(statuses=("scheduled",)),
    "reschedule": operator_action(rescheduling.Rescheduler(MUCH_LATER).action)._replace(statuses=("scheduled",)),
    "run again": operator_action(actions.RUN_AGAIN)._replace(statuses=("repeatable",)),
    "prune": Operation(
        ("done",), lambda connection, claims: set(range(pruning.prune(connection, 0, 0.0, 100).deleted))
    ),
    "prune large jobs": Operation(("done",), prune_large),
    "delete finished": Operation(
        ("done",),
        lambda connection, claims: set(range(pruning.delete_finished(connection, ids_of(claims), ["done"], 0.0))),
    ),
}
every_operation = pytest.mark.parametrize("name", OPERATIONS)


def ids_of(claims):
    return [claim.job_id for claim in claims]


def jobs_in(status, count):
    """Create *count* jobs in *status* and return their claims. Running jobs have an expired lease."""
    ids = enqueue_jobs(count, queue_name=status)
    if status in ("running", "done", "failed"):
        claims = claim_jobs(count, queue_names=[status])
        for claim in claims:
            expire_lease(claim.job_id)
        if status != "running":
            Job.objects.settle([Succeeded(claim) if status == "done" else Failed(claim, ERROR) for claim in claims])
        return claims
    if status == "scheduled":
        Job.objects.filter(pk__in=ids).update(available_at=Now() + timedelta(days=1))
    elif status == "repeatable":
        Job.objects.filter(pk__in=ids).update(status="done", finished_at=Now() + timedelta(days=1))
    elif status == "express":
        Job.objects.filter(pk__in=ids).update(admission="express")
    elif status == "held":
        Job.objects.filter(pk__in=ids).hold()
    elif status == "blocked":
        Job.objects.filter(pk__in=ids).update(status="blocked")
    elif status == "cancelled":
        Job.objects.filter(pk__in=ids).cancel()
    return [Claim(job_id, 0) for job_id in ids]


def as_a_worker(session, operation, claims):
    """Run *operation* in a transaction. If finalizing fails, retry with error isolation, as a child does."""
    try:
        with session.transaction() as connection:
            return operation.change(connection, claims)
    except psycopg.Error as error:
        if operation.outcome_of is None or not is_lock_conflict(error):
            raise
    result = finalize_isolating_errors(
        session.connection, [operation.outcome_of(claim) for claim in claims], session.transaction
    )
    assert result.lost == []
    return {outcome.claim.job_id for outcome in result.finalized}


@contextmanager
def short_timeouts(session):
    """Give the transactions of *session* a lock timeout of 20 ms and immediate deadlock detection."""
    usual = session.transaction

    @contextmanager
    def transaction():
        with usual() as connection:
            sql(connection, "SET LOCAL lock_timeout = '20ms'; SET LOCAL deadlock_timeout = '1ms'")
            yield connection

    session.transaction = transaction
    yield


# ---- one row


def holders_of(status):
    """Return what can lock a row in *status*: unrelated transactions, and every operation on such rows."""
    for lock in ("FOR UPDATE", "FOR NO KEY UPDATE", "FOR SHARE"):
        yield (
            lock,
            lambda connection, claims, lock=lock: sql(
                connection, f"SELECT id FROM django_pgqueue_job WHERE id = ANY(%s) {lock}", [ids_of(claims)]
            ),
        )
    for name, operation in OPERATIONS.items():
        if status in operation.statuses:
            yield name, operation.change


@pytest.mark.system
@every_operation
def test_locked_row_affects_only_that_row(name):
    """The lock belongs to an unrelated transaction or to another uncommitted operation."""
    operation = OPERATIONS[name]
    with worker_session() as holder, worker_session() as worker, short_timeouts(worker):
        for status in operation.statuses:
            for holder_name, hold_it in holders_of(status):
                run_sql("DELETE FROM django_pgqueue_jobattempt; DELETE FROM django_pgqueue_job")
                held = jobs_in(status, 1)
                sql(holder.connection, "BEGIN")
                assert len(hold_it(holder.connection, held)) == 1, holder_name
                free = jobs_in(status, 3)

                meanwhile = as_a_worker(worker, operation, held + free)
                sql(holder.connection, "ROLLBACK")
                afterwards = as_a_worker(worker, operation, held)

                assert (len(meanwhile), len(afterwards)) == (3, 1), (status, holder_name)


@pytest.mark.system
def test_every_statement_that_locks_or_changes_jobs_is_covered(monkeypatch):
    """Fails until a new operation is added above."""
    texts = {
        f"{module.__name__}.{name}": text
        for module in (claiming, finalizing, leases, actions, edits, rescheduling, pruning, workers)
        for name, text in getmembers(module)
        if re.fullmatch(r"[A-Z]\w*_SQL", name) and re.search(r"UPDATE django_pgqueue_job\b|FOR (NO KEY )?UPDATE", text)
    }
    used = set()
    add = Pipeline.add

    def record(self, sql, *args, **options):
        used.add(sql)
        return add(self, sql, *args, **options)

    monkeypatch.setattr(Pipeline, "add", record)
    with worker_session() as worker:
        for operation, count in product(OPERATIONS.values(), (1, 2)):
            with worker.transaction() as connection:
                operation.change(connection, jobs_in(operation.statuses[0], count))
        finalize_isolating_errors(worker.connection, [Succeeded(Claim(0, 0))], worker.transaction)
        actions.lock_one(worker.connection, 0)  # `pgqueue run` locks its job first, so the next two never wait
        claiming.claim_by_id(worker.connection, 0, "foreground", 60)
        claiming.schedule_again(worker.connection, 0)

    assert [name for name, text in texts.items() if text not in used] == []


# ---- deadlocks


def test_finalize_as_deadlock_victim_writes_what_it_can():
    """An operator updates jobs newest first while the worker locks the oldest first (40P01)."""
    first, second, third = jobs_in("running", 3)
    touch = "UPDATE django_pgqueue_job SET last_error = 'seen' WHERE id = %s"
    wait = (
        f"IF NEW.id = {first.job_id} AND NEW.status = 'done' THEN"
        " PERFORM pg_advisory_lock_shared(99); PERFORM pg_advisory_unlock_shared(99); END IF;"
    )
    with job_trigger(wait), second_connection() as gate, actor() as admin, worker_session() as worker:
        sql(gate, "SELECT pg_advisory_lock(99)")
        sql(admin, "SET deadlock_timeout = '60s'")
        sql(worker.connection, "SET deadlock_timeout = '10ms'")
        sql(admin, "BEGIN")
        sql(admin, touch, [second.job_id])
        worker_pid, errors = pid_of(worker.connection), []

        def work():
            outcomes = [Succeeded(claim) for claim in (first, second, third)]
            try:
                with worker.transaction() as connection:
                    sql(connection, "SET LOCAL lock_timeout = '60s'; SET LOCAL statement_timeout = '60s'")
                    return finalize(connection, outcomes)
            except psycopg.Error as error:
                errors.append(error)
                return finalize_isolating_errors(worker.connection, outcomes, worker.transaction)

        working = InThread(work)
        wait_for_waiter(pid_of(gate))  # the worker has locked the first row
        touching = InThread(lambda: sql(admin, touch, [first.job_id]))
        wait_for_waiter(worker_pid)
        sql(gate, "SELECT pg_advisory_unlock(99)")  # the worker requests the second row, which completes the deadlock
        touching.result()
        result = working.result()
        sql(admin, "COMMIT")
        afterwards = Job.objects.settle(result.busy)

    assert [type(error) for error in errors] == [psycopg.errors.DeadlockDetected]
    assert is_lock_conflict(errors[0]) and not is_refusal(errors[0])
    assert Succeeded(third) in result.finalized and Succeeded(second) in result.busy
    assert (result.lost, afterwards.lost, afterwards.busy) == ([], [], [])
    assert {row(claim.job_id, "status", "last_error") for claim in (first, second)} == {("done", "seen")}


@pytest.mark.system
def test_workers_progress_while_operators_lock_rows_in_any_order():
    """Only errors that is_lock_conflict() recognizes reach a worker's loop, and every job is done."""
    ids = enqueue_jobs(24)
    iterations, failed = range(12), threading.Event()
    touch = "UPDATE django_pgqueue_job SET last_error = 'seen' WHERE id = %s"
    touch_many = (
        "UPDATE django_pgqueue_job SET last_error = 'seen' WHERE id = ANY(ARRAY("
        " SELECT id FROM django_pgqueue_job ORDER BY id DESC FOR UPDATE))"
    )

    def be_an_operator():
        with second_connection() as connection:
            sql(connection, "SET deadlock_timeout = '60s'")  # the workers are the deadlock victims
            for number in iterations:
                sql(connection, "BEGIN")
                for job_id in ids[::-1] if number % 2 else ():
                    sql(connection, touch, [job_id])
                if not number % 2:
                    sql(connection, touch_many)
                sql(connection, "COMMIT")

    def be_a_worker(seed):
        try:
            work(seed)
        except BaseException:
            failed.set()  # or the others would wait for its jobs
            raise

    def work(seed):
        choose = random.Random(seed).choice
        with worker_session() as session, short_timeouts(session):
            held, outcomes = set(), []
            while not failed.is_set() and Job.objects.exclude(status="done").exists():
                try:
                    with session.transaction() as connection:
                        result = finalize(connection, outcomes)
                        jobs = claiming.claim(
                            connection, claiming.due(claiming.scan_queues(connection)), f"w{seed}", 5, 60
                        )
                except psycopg.Error as error:
                    assert is_lock_conflict(error), error
                    result, jobs = finalize_isolating_errors(session.connection, outcomes, session.transaction), []
                assert result.lost == []
                held -= {outcome.claim for outcome in result.finalized}
                held |= {Claim(job.id, job.claim_version) for job in jobs}
                with session.transaction() as connection:
                    leases.renew(connection, list(held), 60)
                    assert leases.still_held(connection, list(held)) == set(ids_of(held))
                outcome_kinds = [Succeeded, lambda claim: Snoozed(claim, 0), Released]
                outcomes = result.busy + [
                    choose(outcome_kinds)(claim) for claim in sorted(held - {one.claim for one in result.busy})
                ]

    admin, *workers = [InThread(be_an_operator), *(InThread(lambda seed=seed: be_a_worker(seed)) for seed in range(2))]
    for each in (admin, *workers):
        each.result()

    assert set(Job.objects.values_list("status", flat=True)) == {"done"}


# ---- a whole table


READERS = {
    "scan": lambda connection: claiming.scan_queues(connection),
    "scan of queues": lambda connection: claiming.scan_queues(connection, ["default"]),
    "earlier attempts": lambda connection: claiming.earlier_attempts(
        connection, [SimpleNamespace(id=1, attempts=2, claim=SimpleNamespace(version=2))]
    ),
    "still held": lambda connection: leases.still_held(connection, [Claim(1, 1)]),
    "cancelled": lambda connection: leases.cancelled(connection, [Claim(1, 1)]),
    "left of an owner": lambda connection: leases.count_owned(connection, "worker"),
    "count unchanged": lambda connection: actions.count_unchanged(connection, [1], actions.HOLD.from_statuses),
    "lock one": lambda connection: actions.lock_one(connection, 1),
    "report worker": lambda connection: workers.report_worker(
        connection, workers.WorkerReport("w", "host", 1, "default", "*", "{}", 1, 0.0)
    ),
    "forget worker": lambda connection: workers.delete_worker(connection, "w"),
    "enqueue": lambda connection: enqueueing.insert_job(connection, new_job()),
}


@pytest.mark.system
def test_wait_for_a_locked_table_is_bounded_and_operations_succeed_afterwards():
    """As during a migration. Each operation raises a lock conflict, except finalize, which reports "busy"."""
    tables = "django_pgqueue_job, django_pgqueue_jobattempt, django_pgqueue_worker"
    jobs = {name: jobs_in(operation.statuses[0], 1) for name, operation in OPERATIONS.items()}

    def try_in_a_transaction(call):
        with worker_session() as session:
            return call(session)

    def in_a_transaction(read):
        def call(session):
            with session.transaction() as connection:
                return read(connection)

        return call

    calls = {name: in_a_transaction(read) for name, read in READERS.items()} | {
        name: lambda session, name=name: as_a_worker(session, OPERATIONS[name], jobs[name]) for name in OPERATIONS
    }
    with second_connection() as migration:
        sql(migration, "BEGIN")
        sql(migration, f"LOCK TABLE {tables} IN ACCESS EXCLUSIVE MODE")
        trying = {name: InThread(lambda call=call: try_in_a_transaction(call)) for name, call in calls.items()}
        results = {name: result_of(attempt) for name, attempt in trying.items()}
        sql(migration, "ROLLBACK")

    outcome_kinds = {name for name, operation in OPERATIONS.items() if operation.outcome_of is not None}
    assert {name for name, result in results.items() if result == set()} == outcome_kinds
    assert all(is_lock_conflict(result) for name, result in results.items() if name not in outcome_kinds)
    with worker_session() as session:
        for name in READERS:
            calls[name](session)
        takes_any = {name for name in OPERATIONS if name.startswith("claim")} | {"recover", "recover_owned", "prune"}
        for name in sorted(OPERATIONS, key=takes_any.__contains__):
            assert calls[name](session), name


@pytest.mark.system
def test_single_action_raises_job_busy_while_the_table_is_locked():
    """NOWAIT covers only row locks. The caller's lock_timeout, here 45 s, is restored afterwards."""
    job = Job.objects.get(pk=jobs_in("pending", 1)[0].job_id)
    with second_connection() as migration, transaction.atomic():
        limit = run_sql("SHOW lock_timeout")
        sql(migration, "BEGIN")
        sql(migration, "LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
        with pytest.raises(JobBusy):
            job.hold()
        still_locked = run_sql("SELECT count(*) FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND granted")
        sql(migration, "ROLLBACK")

        assert job.hold()
        assert not job.hold()
        assert run_sql("SHOW lock_timeout") == limit
    assert still_locked != [(0,)]


@pytest.mark.system
def test_bulk_action_waits_only_once_for_a_write_locked_table():
    """As during an index build. Waiting half a second for each of a thousand jobs would take many minutes."""
    jobs_in("pending", 16)
    with second_connection() as migration, CaptureQueriesContext(connection) as queries:
        sql(migration, "BEGIN")
        sql(migration, "LOCK TABLE django_pgqueue_job IN SHARE MODE")
        changed = Job.objects.filter(status="pending").hold()
        sql(migration, "ROLLBACK")

    assert changed == Changed(changed=0, busy=16, skipped=0)
    assert sum("LOCK TABLE" in query["sql"] for query in queries.captured_queries) == 1
    assert not any("SET status" in query["sql"] for query in queries.captured_queries)


def result_of(attempt):
    try:
        return attempt.result()
    except (psycopg.Error, OperationalError) as error:
        return error
