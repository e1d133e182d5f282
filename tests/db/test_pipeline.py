"""Statements that share a round trip behave as if each had been sent alone."""

import psycopg
import pytest

from django_pgqueue.db.base import change, defer, execute, fetch
from django_pgqueue.db.client import connection as connection_module
from django_pgqueue.db.client import pipeline
from tests.support.helpers import InThread, job_trigger, row, run_sql, sql, wait_until, worker_session
from tests.support.jobs import enqueue
from tests.support.servers.proxy import Proxy
from tests.support.workers.processes import barrier

pytestmark = pytest.mark.django_db(transaction=True)

RAISE_PRIORITY_SQL = "UPDATE django_pgqueue_job SET priority = priority + 1 RETURNING priority"
READ_SQL = "SELECT priority FROM django_pgqueue_job"


@pytest.fixture(params=["direct", "pooled", "libpq 13"])
def session(request, monkeypatch):
    monkeypatch.setattr(connection_module, "is_pooled", lambda connection: request.param == "pooled")
    monkeypatch.setattr(pipeline, "_HAS_PIPELINE_MODE", request.param != "libpq 13")
    with worker_session() as session:
        yield session


def test_parameters_are_passed_by_name(session):
    statement = "SELECT %(b)s::text, %(a)s::int %% 4, %(b)s::text, %(none)s::text, %(list)s::text[], '%%(a)s'"

    with session.single() as connection:
        rows = fetch(connection, statement, {"a": 7, "b": "ü'", "none": None, "list": ["x"], "unused": object()})

    assert rows == [("ü'", 3, "ü'", None, ["x"], "%(a)s")]


def test_deferred_statements_run_in_order_before_any_other(session):
    enqueue()

    with session.transaction() as connection:
        first, second = defer(connection, RAISE_PRIORITY_SQL, {}), defer(connection, RAISE_PRIORITY_SQL, {})
        assert sql(connection, READ_SQL) == [(2,)]
        last = defer(connection, RAISE_PRIORITY_SQL, {})

    assert (second(), first(), last()) == ([(2,)], [(1,)], [(3,)])
    assert run_sql(READ_SQL) == [(3,)]


def test_each_statement_has_its_own_snapshot(session):
    """Admission reads a group's state in the same round trip in which it locks the group."""
    enqueue()

    def read_after_the_lock():
        with session.transaction() as connection:
            execute(connection, "SET LOCAL lock_timeout = 0")
            defer(connection, "SELECT FROM pg_advisory_xact_lock_shared(53)", {})
            return fetch(connection, READ_SQL, {})

    with barrier(53) as lock:
        reading = InThread(read_after_the_lock)
        wait_until(
            lambda: run_sql("SELECT pid FROM pg_locks WHERE objid = 53 AND NOT granted"), "the wait for the lock"
        )
        run_sql(RAISE_PRIORITY_SQL)
        lock.release()

        assert reading.result() == [(1,)]


def test_error_of_a_deferred_statement_prevents_the_commit(session):
    enqueue()

    with pytest.raises(psycopg.errors.DivisionByZero), session.transaction() as connection:
        defer(connection, RAISE_PRIORITY_SQL, {})
        failed = defer(connection, "SELECT 1 / 0", {})
        connection.commit_with({RAISE_PRIORITY_SQL})
        fetch(connection, RAISE_PRIORITY_SQL, {})

    assert not connection.has_committed
    with pytest.raises(psycopg.errors.PipelineAborted):
        failed()
    with session.single() as same:
        assert (same, fetch(same, READ_SQL, {})) == (connection, [(0,)])


@pytest.mark.parametrize("block", ["transaction", "single"])
def test_error_at_the_commit_is_raised(session, block):
    enqueue()

    with (
        job_trigger("RAISE 'refused';", at_commit=True),
        pytest.raises(psycopg.errors.RaiseException),
        getattr(session, block)() as connection,
    ):
        connection.commit_with({RAISE_PRIORITY_SQL})
        fetch(connection, RAISE_PRIORITY_SQL, {})

    with session.single() as same:
        assert (same, fetch(same, READ_SQL, {})) == (connection, [(0,)])


def test_exception_discards_the_statements_that_were_not_sent(session):
    enqueue()

    with pytest.raises(ValueError, match="given up"), session.transaction() as connection:
        defer(connection, RAISE_PRIORITY_SQL, {})
        raise ValueError("given up")

    with session.transaction() as connection:
        assert fetch(connection, READ_SQL, {}) == [(0,)]


def test_statements_after_an_early_commit_keep_the_settings(session):
    enqueue()

    with session.transaction(2.0) as connection:
        fetch(connection, READ_SQL, {})
        connection.commit_with({RAISE_PRIORITY_SQL})
        fetch(connection, RAISE_PRIORITY_SQL, {})
        assert run_sql(READ_SQL) == [(1,)]

        assert change(connection, "UPDATE django_pgqueue_job SET priority = 7", {}) == 1
        assert fetch(connection, "SELECT current_setting('statement_timeout')", {}) == [("2s",)]

    assert run_sql(READ_SQL) == [(7,)]


def test_statements_and_results_may_exceed_the_socket_buffers(session):
    text = "x" * 3_000_000

    with session.transaction() as connection:
        results = [defer(connection, "SELECT %(text)s::text", {"text": text}) for _ in range(3)]

    assert all(rows() == [(text,)] for rows in results)


def test_terminated_connection_raises_the_reason_and_is_replaced(session):
    with pytest.raises(psycopg.errors.AdminShutdown), session.transaction() as connection:
        defer(connection, "SELECT pg_terminate_backend(pg_backend_pid())", {})
        fetch(connection, "SELECT 1", {})

    with session.transaction() as connection:
        assert fetch(connection, "SELECT 1", {}) == [(1,)]


def test_connection_is_replaced_after_ctrl_c_during_a_round_trip(session, monkeypatch):
    def interrupt(self):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), session.transaction() as connection, monkeypatch.context() as patch:
        patch.setattr(pipeline.Pipeline, "_next_result", interrupt)
        fetch(connection, "SELECT 1", {})

    with session.transaction() as connection:
        assert fetch(connection, "SELECT 2", {}) == [(2,)]


def test_notifications_that_arrive_with_results_are_delivered(session):
    payloads = []
    session.connection.add_notify_handler(lambda notification: payloads.append(notification.payload))
    execute(session.connection, "LISTEN pgqueue_test")

    with session.transaction() as connection:
        fetch(connection, "SELECT pg_notify('pgqueue_test', 'hello')", {})

    assert payloads == ["hello"]


def test_lost_response_to_an_early_commit_raises_although_it_took_effect():
    job_id = enqueue()
    with Proxy.to_database() as proxy, proxy.alias() as alias, worker_session(alias) as session:
        proxy.drop_commit_reply(r"priority \+ 1")

        with pytest.raises(psycopg.OperationalError), session.transaction() as connection:
            connection.commit_with({RAISE_PRIORITY_SQL})
            fetch(connection, RAISE_PRIORITY_SQL, {})

    assert row(job_id, "priority") == (1,)
