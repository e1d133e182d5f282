"""An atomic task's writes and its job's outcome are committed together or not at all."""

from contextlib import contextmanager
from functools import partial

import pytest
from django.db import IntegrityError, connection, connections, transaction
from django.tasks import TaskResultStatus
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Fail, Retry, Snooze, task
from django_pgqueue.core.outcomes import ErrorRecord, Failed, Released, Retried, Succeeded
from django_pgqueue.exceptions import ClaimLost, TransactionEnded
from django_pgqueue.execution import attempt
from django_pgqueue.execution.atomic import atomically
from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import (
    InThread,
    StubExecutor,
    claim_of,
    claim_one,
    database_alias,
    run_sql,
    second_connection,
    wait_until,
)
from tests.support.servers.proxy import Proxy

pytestmark = pytest.mark.django_db(transaction=True)


def run_one(action, **changes):
    """Enqueue an atomic job that does *action*, run it as a slot does, and return the attempt."""
    tasks.ACTS["atomic"] = action
    tasks.act_atomically.enqueue("atomic")
    if changes:
        Job.objects.update(**changes)
    return run(claim_one())


def run(job, database="default"):
    as_in_a_slot = StubExecutor(finalizes=True, atomically=partial(atomically, database, job.claim))
    return attempt.run(job, 0, executor=as_in_a_slot)


def mark(note="effect"):
    Mark.objects.create(note=note)


def count_marks():
    return Mark.objects.count()


@contextmanager
def level(name):
    """Make *name* the default isolation level, as a project may do."""
    with connection.cursor() as cursor:
        cursor.execute(f"SET default_transaction_isolation = '{name}'")
        try:
            yield
        finally:
            cursor.execute("RESET default_transaction_isolation")


def test_writes_and_outcome_are_committed_together():
    seen = []

    def look_from_outside():
        mark()
        with second_connection() as other, other.cursor() as cursor:
            cursor.execute("SELECT (SELECT count(*) FROM app_mark), (SELECT status FROM django_pgqueue_job)")
            seen.append(cursor.fetchone())
        return {"sum": 3}

    ran = run_one(look_from_outside)

    assert seen == [(0, "running")]
    assert (ran.outcome, ran.is_finalized) == (Succeeded(ran.outcome.claim, '{"sum": 3}'), True)
    assert Job.objects.values_list("status", "attempts", "return_value").get() == ("done", 1, {"sum": 3})
    assert count_marks() == 1


@pytest.mark.parametrize("error", [ValueError("no"), Retry(5), Snooze(5), Fail("no"), SystemExit(1)], ids=repr)
def test_any_exception_rolls_back_writes(error):
    def act():
        mark()
        raise error

    ran = run_one(act)

    assert not ran.is_finalized
    assert count_marks() == 0
    assert Job.objects.get().status == "running", "the control loop finalizes it like any other failure"
    assert not connection.in_atomic_block


def test_unstorable_result_rolls_back_writes():
    def act():
        mark()
        return object()

    ran = run_one(act)

    assert isinstance(ran.outcome, Failed) and not ran.is_finalized
    assert count_marks() == 0


def test_result_rejected_by_database_rolls_back_and_counts_as_attempt(settings):
    """The job row is written in the task's transaction, so a rejected write aborts it."""
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job ADD CONSTRAINT small CHECK (return_value IS NULL) NOT VALID")
    try:
        ran = run_one(lambda: mark() or 5)
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE django_pgqueue_job DROP CONSTRAINT small")

    assert isinstance(ran.outcome, Retried) and isinstance(ran.error, IntegrityError)
    assert count_marks() == 0


def test_claim_lost_before_start_runs_nothing():
    ran = []
    tasks.ACTS["atomic"] = lambda: ran.append("elsewhere, too")
    tasks.act_atomically.enqueue("atomic")
    job = claim_one()
    Job.objects.update(claim_version=7)

    attempted = run(job)

    assert ran == []
    assert isinstance(attempted.error, ClaimLost)
    assert Job.objects.settle([attempted.outcome]).lost == [attempted.outcome]


@pytest.mark.parametrize("change", [{"claim_version": 7}, {"status": "cancelled", "lease_until": None}], ids=str)
def test_claim_lost_while_running_rolls_back_writes(change):
    def lose():
        mark()
        with second_connection() as other, other.cursor() as cursor:
            columns = ", ".join(f"{name} = %s" for name in change)
            finished = ", finished_at = now()" if "status" in change else ""
            cursor.execute(f"UPDATE django_pgqueue_job SET {columns}{finished}", list(change.values()))

    ran = run_one(lose)

    assert isinstance(ran.error, ClaimLost)
    assert isinstance(ran.outcome, Released) and not ran.is_finalized
    assert Job.objects.settle([ran.outcome]).lost == [ran.outcome]
    assert count_marks() == 0
    assert {name: getattr(Job.objects.get(), name) for name in change} == change


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_lease_renewal_is_harmless_at_any_isolation_level(isolation):
    def be_renewed():
        mark()
        with second_connection() as other, other.cursor() as cursor:
            cursor.execute("UPDATE django_pgqueue_job SET lease_until = lease_until + interval '1 min'")

    with level(isolation):
        ran = run_one(be_renewed)

    assert ran.is_finalized
    assert Job.objects.get().status == "done"


def test_job_row_is_locked_only_while_finalizing():
    """Neither heartbeats nor admin actions wait for a running task."""

    def look_for_locks():
        mark()
        with second_connection() as other, transaction.atomic(using="default"), other.cursor() as cursor:
            cursor.execute("SELECT id FROM django_pgqueue_job FOR UPDATE NOWAIT")
            return bool(cursor.fetchall())

    assert run_one(look_for_locks).outcome.result == "true"


def test_commit_error_is_a_task_error():
    """Here a deferred constraint fails, which is checked at the COMMIT."""
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE app_mark ADD CONSTRAINT one_of_each UNIQUE (note) DEFERRABLE INITIALLY DEFERRED")

    def mark_twice():
        mark("same")
        mark("same")

    try:
        ran = run_one(mark_twice)
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE app_mark DROP CONSTRAINT one_of_each")

    assert isinstance(ran.outcome, Retried) and isinstance(ran.error, IntegrityError)
    assert Job.objects.get().status == "running"
    assert count_marks() == 0


def test_on_commit_error_is_only_logged(caplog):
    def act():
        mark()
        transaction.on_commit(lambda: 1 / 0)
        return 5

    ran = run_one(act)

    assert ran.is_finalized and ran.error is None
    assert Job.objects.values_list("status", "return_value").get() == ("done", 5)
    assert count_marks() == 1
    assert f"An on_commit() callback of job {ran.job.id} failed; the job is done" in caplog.text


def test_on_commit_callbacks_run_once_and_never_on_rollback():
    called = []

    def act():
        transaction.on_commit(lambda: called.append("hook"))

    run_one(act)
    assert called == ["hook"]

    def fail():
        act()
        raise ValueError

    run_one(fail)
    assert called == ["hook"]


def test_nested_transaction_can_be_rolled_back():
    def act():
        mark("kept")
        with transaction.atomic():
            mark("undone")
            transaction.set_rollback(True)

    assert run_one(act).is_finalized
    assert list(Mark.objects.values_list("note", flat=True)) == ["kept"]


def test_task_that_marks_its_transaction_for_rollback_fails():
    def act():
        mark()
        transaction.set_rollback(True)

    ran = run_one(act)

    assert isinstance(ran.outcome, Retried)
    assert count_marks() == 0


@pytest.mark.parametrize("and_then", ["", "SELECT 1", "BEGIN"])
def test_task_that_ends_its_transaction_fails(and_then):
    """Even if it starts another one, because its earlier writes are already committed."""

    def act():
        mark("committed by hand")
        with connection.cursor() as cursor:
            for statement in ("COMMIT", *filter(None, [and_then])):
                cursor.execute(statement)

    ran = run_one(act)

    assert isinstance(ran.error, TransactionEnded)
    assert not ran.is_finalized
    assert Job.objects.get().status == "running"


def test_task_that_switches_to_autocommit_does_not_finalize_its_job():
    def act():
        connection.connection.commit()
        connection.connection.autocommit = True

    ran = run_one(act)

    assert isinstance(ran.error, TransactionEnded)
    assert Job.objects.get().status == "running"


@pytest.mark.parametrize(
    "close", [lambda: connection.close(), lambda: connection.connection.close()], ids=["Django", "psycopg"]
)
def test_task_that_closes_its_connection_fails(close):
    def act():
        mark()
        close()

    ran = run_one(act)

    assert isinstance(ran.outcome, Retried) and not ran.is_finalized
    assert count_marks() == 0
    assert Job.objects.get().status == "running"


def test_atomic_task_is_committed_with_autocommit_off():
    with database_alias("manual") as manual:
        manual.settings_dict["AUTOCOMMIT"] = False
        tasks.ACTS["atomic"] = lambda: bool(Mark.objects.using("manual").create(note="effect"))
        tasks.act_atomically.enqueue("atomic")
        job = claim_one()

        ran = run(job, "manual")

    assert ran.is_finalized
    assert Job.objects.get().status == "done"
    assert count_marks() == 1


def test_finalizing_waits_for_a_locked_row():
    tasks.ACTS["atomic"] = mark
    tasks.act_atomically.enqueue("atomic")
    job = claim_one()
    with second_connection() as other, other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("SELECT id FROM django_pgqueue_job FOR UPDATE")
        running = InThread(lambda: run(job))
        wait_until(lambda: waiting_for_locks() == 1, "the final update to wait for the row")

        cursor.execute("ROLLBACK")

        assert running.result().is_finalized
    assert Job.objects.get().status == "done"


def waiting_for_locks():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_locks WHERE NOT granted")
        return cursor.fetchone()[0]


class TestUnknownCommit:
    """The reply to an atomic task's COMMIT was lost."""

    def test_committed_job_is_not_run_again(self):
        tasks.act_atomically.enqueue("atomic")
        job = claim_one()
        with Proxy.to_database() as proxy, proxy.alias() as alias:
            tasks.ACTS["atomic"] = lambda: Mark.objects.using(alias).create(note="effect") and None
            lost = proxy.drop_commit_reply("'done'")
            ran = run(job, alias)
            connections[alias].close()
        assert lost.happened and not ran.is_finalized and isinstance(ran.outcome, Retried)

        settlement = Job.objects.settle([ran.outcome])

        assert settlement.finalized == [Succeeded(claim_of(job))]
        assert Job.objects.get().status == "done"
        assert count_marks() == 1

    @pytest.mark.parametrize("outcome_class", [Retried, Failed])
    def test_row_done_at_our_version_is_our_commit(self, outcome_class):
        ran = run_one(lambda: 5)
        claim = ran.outcome.claim
        error = ErrorRecord.of(OSError("connection lost"))
        uncertain = Retried(claim, 0, error) if outcome_class is Retried else Failed(claim, error)

        settlement = Job.objects.settle([uncertain])

        assert settlement.finalized == [Succeeded(claim)] and not settlement.lost
        assert Job.objects.values_list("status", "return_value").get() == ("done", 5)
        assert not JobAttempt.objects.exists()

    def test_rolled_back_commit_fails_the_attempt(self):
        ran = run_one(lambda: 1 / 0)

        settlement = Job.objects.settle([ran.outcome])

        assert settlement.finalized == [ran.outcome]
        assert Job.objects.get().status == "pending"

    def test_row_done_by_another_claim_is_not_our_commit(self):
        ran = run_one(lambda: 1 / 0)
        Job.objects.update(claim_version=7, status="done", finished_at="2026-01-01T00:00Z", lease_until=None)

        assert Job.objects.settle([ran.outcome]).lost == [ran.outcome]


def test_async_task_cannot_be_atomic():
    with pytest.raises(InvalidTask, match="cannot be atomic"):

        @task(atomic=True)
        async def never():
            pass


@pytest.mark.parametrize("value", [1, "maybe", None])
def test_atomic_must_be_a_boolean(value):
    with pytest.raises(InvalidTask, match=r"(?i)atomic must be true or false"):
        task(atomic=value)(tasks.add.func)


def test_run_jobs_rolls_back_a_failed_atomic_task():
    def act():
        mark()
        raise ValueError

    tasks.ACTS["atomic"] = act
    tasks.act_atomically.enqueue("atomic")

    [result] = run_jobs()

    assert result.status in (TaskResultStatus.READY, TaskResultStatus.FAILED)
    assert count_marks() == 0


def test_other_databases_have_their_own_transactions():
    """Only writes to the jobs' database are committed together with the outcome."""

    def act():
        assert connections["default"].in_atomic_block
        assert not connections["other"].in_atomic_block

    assert run_one(act).is_finalized


@pytest.mark.parametrize(
    ("statement", "expected"),
    [("SET LOCAL ROLE pg_monitor", "pg_monitor"), ("SET LOCAL search_path = elsewhere", "elsewhere")],
)
def test_a_task_may_switch_to_a_role_or_path_without_the_job_table(statement, expected):
    seen_at_commit = []
    run_sql(
        "CREATE FUNCTION pg_temp.tell() RETURNS trigger LANGUAGE plpgsql AS"
        " $$BEGIN RAISE NOTICE '% %', current_user, current_setting('search_path'); RETURN NULL; END$$;"
        "CREATE TEMP TABLE ledger (); CREATE CONSTRAINT TRIGGER tell AFTER INSERT ON ledger INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION pg_temp.tell(); GRANT INSERT ON ledger TO PUBLIC"
    )
    connection.connection.add_notice_handler(lambda notice: seen_at_commit.extend(notice.message_primary.split()))

    run_one(lambda: run_sql(f"{statement}; INSERT INTO ledger DEFAULT VALUES"))

    connection.close()
    assert Job.objects.get().status == "done"
    assert expected in seen_at_commit
