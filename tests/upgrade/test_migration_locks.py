"""A migration gets its locks beside other transactions, without stalling the queue, and says whom it waits for."""

import itertools
from contextlib import ExitStack
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from django.db import OperationalError, connection, transaction

from django_pgqueue.db.ddl import schema_locks
from django_pgqueue.migrations import _locking
from django_pgqueue.migrations._repair import repair
from tests.support.helpers import (
    InThread,
    claim_one,
    database_alias,
    expire_lease,
    pid_of,
    run_sql,
    second_connection,
    sql,
    wait_for_waiter,
    wait_until,
)
from tests.support.jobs import enqueue
from tests.support.servers.pooler import pgbouncer

pytestmark = pytest.mark.django_db(transaction=True)

JOB = "django_pgqueue_job"
READ = f"SELECT FROM {JOB}"
VACUUM = f"LOCK TABLE {JOB} IN SHARE UPDATE EXCLUSIVE MODE"
TIMEOUTS_SQL = "SELECT current_setting('lock_timeout'), current_setting('statement_timeout')"
SHORT = _locking.SHORT_TRY_SECONDS


@pytest.fixture
def begin():
    """Return a function that runs a statement in a new session's transaction, and returns the session."""
    with ExitStack() as stack:

        def begin(statement=READ):
            session = stack.enter_context(second_connection()).connection
            sql(session, f"BEGIN; {statement}")
            return session

        yield begin


@pytest.fixture
def overlapping(begin):
    """Two sessions that take turns, so that one always reads the job table. Each turn begins a transaction."""
    sessions = [begin(), begin("")]

    def take_turn():
        sessions.reverse()
        sql(sessions[0], f"ROLLBACK; BEGIN; {READ}")
        sql(sessions[1], "ROLLBACK")

    return SimpleNamespace(take_turn=take_turn, sessions=sessions)


@pytest.fixture
def tries(clock, monkeypatch):
    """Record how long each try is meant to wait. It really gives up at once, and a second passes before the next."""
    tries = SimpleNamespace(seconds=[], between=lambda: None)
    lock = schema_locks.lock

    def record(connection, relations, seconds):
        tries.seconds.append(seconds)
        lock(connection, relations, 0)

    def sleep(seconds):
        clock.now += 1
        tries.between()

    monkeypatch.setattr(schema_locks, "lock", record)
    monkeypatch.setattr(_locking, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(_locking, "MAX_WAIT_SECONDS", 30)
    return tries


def lock_job_table():
    with transaction.atomic():
        _locking.lock_tables(connection, [JOB])


def give_up():
    with pytest.raises(OperationalError, match="lock timeout"):
        lock_job_table()


def long_tries(tries):
    return [seconds for seconds in tries.seconds if seconds != SHORT]


def test_nothing_queues_behind_a_backup(tries, begin, overlapping):
    begin()
    tries.between = overlapping.take_turn

    give_up()

    assert set(tries.seconds) == {SHORT}


def test_long_tries_become_rarer(tries, overlapping):
    tries.between = overlapping.take_turn

    give_up()

    numbers = [number for number, seconds in enumerate(tries.seconds) if seconds != SHORT]
    assert [later - earlier for earlier, later in itertools.pairwise(numbers)] == [4, 6, 10]
    assert set(long_tries(tries)) == {_locking.LONG_TRY_SECONDS}


def test_vacuum_that_does_not_yield_gets_one_long_try(tries, begin):
    begin(VACUUM)

    give_up()

    assert long_tries(tries) == [_locking.LONG_TRY_SECONDS]


def test_long_try_is_a_third_of_the_shortest_lease_that_is_left(tries, begin, monkeypatch):
    monkeypatch.setattr(_locking, "LONG_TRY_SECONDS", 3_600)
    for seconds in (3_000, 9_000, 60):
        enqueue()
        job = claim_one(lease_seconds=seconds)
    expire_lease(job.id)
    begin(VACUUM)

    give_up()

    assert long_tries(tries) == [pytest.approx(1_000, abs=100)]


@pytest.mark.system
def test_lock_is_granted_although_transactions_always_overlap(overlapping, monkeypatch):
    """The last holder ends only after the long try has outlasted the role's timeouts and several short tries."""
    monkeypatch.setattr(_locking, "FIRST_PAUSE_SECONDS", 0)
    monkeypatch.setattr(_locking, "LONG_TRY_SECONDS", 600)
    monkeypatch.setattr(_locking, "time", SimpleNamespace(sleep=lambda seconds: overlapping.take_turn()))
    monkeypatch.setattr(_locking, "SHORT_TRY_SECONDS", 0.05)
    waiting = "SELECT 1 FROM pg_locks WHERE relation = %s::regclass AND waitstart < now() - interval '1 s'"

    def migrate():
        run_sql("SET lock_timeout = '10ms'; SET statement_timeout = '900ms'")
        with transaction.atomic():
            _locking.lock_tables(connection, [JOB])
            return run_sql(TIMEOUTS_SQL)

    migration = InThread(migrate)
    wait_until(lambda: run_sql(waiting, [JOB]) or not migration.is_running, "a long try")
    sql(overlapping.sessions[0], "COMMIT")

    assert migration.result() == [("10ms", "900ms")]


def test_no_lock_is_held_between_tries(tries, begin):
    begin("SELECT FROM django_pgqueue_worker")
    reader = begin("")
    tries.between = lambda: sql(reader, f"ROLLBACK; BEGIN; LOCK TABLE {JOB} NOWAIT; ROLLBACK")

    with pytest.raises(OperationalError, match="lock timeout"), transaction.atomic():
        _locking.lock_tables(connection, [JOB, "django_pgqueue_worker"])


def test_view_is_locked_without_its_tables(begin):
    begin()

    with transaction.atomic():
        _locking.lock_tables(connection, ["django_pgqueue_queues_now"])

        with pytest.raises(Exception, match="could not obtain lock"):
            begin("LOCK TABLE django_pgqueue_queues_now IN ACCESS SHARE MODE NOWAIT")


def test_cancelling_the_statement_ends_the_migration(begin, monkeypatch):
    monkeypatch.setattr(_locking, "SHORT_TRY_SECONDS", 600)
    holder = pid_of(begin())
    migration = InThread(lock_job_table)
    wait_for_waiter(holder)

    run_sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE %s = ANY(pg_blocking_pids(pid))", [holder])

    with pytest.raises(OperationalError, match="user request"):
        migration.result()


@pytest.mark.system
def test_lasting_holder_is_named_after_ten_seconds_and_then_every_minute(
    tries, begin, overlapping, capsys, monkeypatch
):
    monkeypatch.setattr(_locking, "MAX_WAIT_SECONDS", 75)
    backup = begin(f"SET application_name = 'pg_dump'; {READ}")
    begin("SELECT FROM django_pgqueue_worker")
    said = []
    tries.between = lambda: (said.append(capsys.readouterr().err.strip()), overlapping.take_turn())

    give_up()

    assert [second for second, text in enumerate(said) if text] == [10, 70]
    assert said[10].startswith(f"Waiting to lock {JOB}. Blocked by session {pid_of(backup)} (idle in transaction for ")
    assert said[10].endswith("application 'pg_dump').") and said[10].count("session") == 1


def test_only_a_few_of_many_holders_are_named(tries, begin, capsys):
    for _ in range(5):
        begin()

    give_up()

    assert capsys.readouterr().err.endswith("application '') and 2 more.\n")


@pytest.mark.system
def test_index_build_outlasts_the_roles_timeout_and_names_whom_it_waits_for(begin, monkeypatch):
    said = []
    monkeypatch.setattr(_locking, "FIRST_REPORT_SECONDS", 1.5)
    monkeypatch.setattr(_locking, "say", said.append)
    run_sql("DROP INDEX pgqueue_job_dead")
    backup = begin("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")

    def migrate():
        run_sql("SET lock_timeout = '500ms'")  # Autovacuum may briefly lock a catalog that Django reads first.
        repair("default", verbosity=0)
        return run_sql("SHOW lock_timeout")

    migration = InThread(migrate)
    wait_until(lambda: said or not migration.is_running, "the report")
    enqueue()
    sql(backup, "COMMIT")

    assert migration.result() == [("500ms",)]
    assert said[0].startswith(f"Waiting to change an index of {JOB}. Blocked by session ")


@pytest.mark.system
@pytest.mark.pgbouncer
def test_no_setting_reaches_a_pooled_session():
    with pgbouncer("transaction", pool_size=1) as url, database_alias("pooled") as pooled:
        pooled.settings_dict.update(HOST="127.0.0.1", PORT=urlsplit(url).port, OPTIONS={})
        before = sql(pooled, TIMEOUTS_SQL)

        with transaction.atomic(using="pooled"):
            _locking.lock_tables(pooled, [JOB])
        with _locking.changing_indexes(pooled, JOB):
            assert sql(pooled, TIMEOUTS_SQL) == before
