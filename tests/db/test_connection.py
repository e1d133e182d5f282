"""A worker's session and its watchdog: every wait for the database has a timeout."""

import logging
import random
import threading
import time
from contextlib import contextmanager

import psycopg
import pytest
from django.db import connections, transaction

from django_pgqueue.core.outcomes import Succeeded
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import scan as scan
from django_pgqueue.db.client import connection as connection_module
from django_pgqueue.db.client.connection import ADDRESSES_PER_HOST, Session, _connect_seconds, _WatchedCursor
from django_pgqueue.db.client.reconnect import Outage
from django_pgqueue.db.finalize import finalize
from django_pgqueue.worker.maintenance.loop import MaintenanceThread
from django_pgqueue.worker.threads import Watchdog
from tests.support.helpers import (
    PATIENCE_SECONDS,
    InThread,
    database_alias,
    row,
    run_sql,
    sql,
    wait_for_lock_wait,
    wait_patiently,
    wait_until,
    worker_config,
    worker_session,
)
from tests.support.jobs import enqueue, enqueue_jobs
from tests.support.workers.processes import barrier

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def proxy(proxy):
    """Extend the shared fixture, so that a test fails if a statement is never aborted."""
    too_late = threading.Timer(PATIENCE_SECONDS, proxy.reset)
    too_late.start()
    yield proxy
    too_late.cancel()
    too_late.join()


@pytest.fixture
def session(proxy):
    """A watched session through the proxy, with a statement timeout of half a second."""
    with proxy.alias() as alias:
        session = Session(alias, "test watched", limit_seconds=0.5)
        watchdog = Watchdog([session])
        watchdog.start()
        yield session
        watchdog.stop()
        session.close()


def ask(session, statement="SELECT 1"):
    with session.transaction() as connection:
        return sql(connection, statement)


class TestWithoutAResponse:
    @pytest.mark.system
    def test_statement_fails_and_the_next_transaction_reconnects(self, proxy, session):
        assert ask(session) == [(1,)]
        proxy.blackhole(new=False)

        with pytest.raises(psycopg.OperationalError, match=r"no response within 0\.75 s"):
            ask(session)

        assert ask(session) == [(1,)]

    @pytest.mark.system
    def test_commit_raises_although_it_took_effect(self, proxy, session):
        job_id = enqueue()
        lost = proxy.drop_commit_reply("priority = 7", silently=True)

        with pytest.raises(psycopg.OperationalError, match="no response"):
            ask(session, "UPDATE django_pgqueue_job SET priority = 7 RETURNING id")

        assert lost.happened
        assert row(job_id, "priority") == (7,)

    @pytest.mark.system
    def test_server_releases_the_locks_of_an_abandoned_transaction(self, proxy, session):
        job_id = enqueue()

        with pytest.raises(psycopg.OperationalError, match="no response"), session.transaction() as connection:
            sql(connection, "SELECT 1 FROM django_pgqueue_job FOR UPDATE")
            proxy.blackhole(new=False)
            sql(connection, "SELECT 2")

        run_sql("UPDATE django_pgqueue_job SET priority = 7")  # waits if necessary
        assert row(job_id, "priority") == (7,)

    @pytest.mark.system
    def test_connecting_times_out(self, proxy):
        with proxy.alias("impatient", connect_timeout=2) as alias:
            proxy.blackhole()

            with pytest.raises(psycopg.errors.ConnectionTimeout):
                ask(Session(alias, "test impatient"))

    def test_is_waiting_distinguishes_waiting_from_idle(self, proxy):
        def end_once_it_waits(end):
            wait_until(lambda: session.is_waiting, "the session to wait")
            end()

        with proxy.alias(connect_timeout=PATIENCE_SECONDS) as alias, worker_session(alias) as session:
            assert not session.is_waiting
            proxy.blackhole()
            observer = InThread(lambda: end_once_it_waits(proxy.reset))
            with pytest.raises(psycopg.OperationalError):
                ask(session)
            observer.result()
            proxy.forward()

            with session.transaction():
                assert not session.is_waiting
            wait_patiently(session.connection)
            with barrier(51) as lock:
                observer = InThread(lambda: end_once_it_waits(lock.release))
                sql(session.connection, "SELECT pg_advisory_xact_lock_shared(51)")
                observer.result()


class TestAborting:
    """Aborting takes two calls, because at the first the process itself may have been suspended."""

    def wait(self, times):
        """Call abort_if_overdue() *times* on a statement that waits for a lock, and return its result."""
        with worker_session() as session, barrier(52) as lock:
            wait_patiently(session.connection)
            asking = InThread(lambda: ask(session, "SELECT 'answered' FROM pg_advisory_xact_lock_shared(52)"))
            wait_for_lock_wait(connections["default"], session._connection.info.backend_pid)
            for _ in range(times):
                session.abort_if_overdue(time.monotonic() + 1_000)
            if times < 2:
                lock.release()
            return asking.result()

    def test_first_call_lets_the_response_arrive(self):
        assert self.wait(times=1) == [("answered",)]

    def test_second_call_aborts(self):
        with pytest.raises(psycopg.OperationalError, match="no response within 15 s"):
            self.wait(times=2)

    def test_an_idle_connection_is_left_alone(self):
        with worker_session() as session:
            assert ask(session) == [(1,)]
            backend = session.connection.info.backend_pid

            for _ in range(3):
                session.abort_if_overdue(time.monotonic() + 1_000)

            assert ask(session, "SELECT pg_backend_pid()") == [(backend,)]


@contextmanager
def without_autovacuum():
    """PostgreSQL compares the generic plan with earlier custom plans, so the statistics must not change."""
    with transaction.atomic():
        tables = ", ".join(name for name in connections["default"].introspection.table_names() if "pgqueue" in name)
        run_sql(f"LOCK TABLE {tables} IN SHARE UPDATE EXCLUSIVE MODE")
        yield


class TestPrepared:
    """Statements that are slower to plan than to run are prepared, except those that need to see their fences."""

    def run_some(self, session):
        for _ in range(3):
            with session.transaction() as connection:
                ranges = claiming.due(claiming.scan_queues(connection, ["default"]))
                jobs = claiming.claim(connection, ranges, "worker/1", 1, 60)
                finalize(connection, [Succeeded(job.claim) for job in jobs])
        return {statement for (statement,) in sql(session.connection, "SELECT statement FROM pg_prepared_statements")}

    def test_direct_session_prepares_claims_scans_and_single_successes(self):
        enqueue_jobs(3)

        with worker_session() as session:
            prepared = self.run_some(session)

        assert len(prepared) == 3
        assert all("lease_until" in statement or "RECURSIVE" in statement for statement in prepared)

    @pytest.mark.system
    @pytest.mark.parametrize("count", [0, 1, 10])
    @pytest.mark.parametrize("names", [None, ["default"]], ids=["all queues", "named"])
    def test_scans_use_a_generic_plan(self, names, count):
        """The plan does not depend on the known ranges, and planning takes longer than the scan."""
        enqueue_jobs(count)

        with worker_session() as session, without_autovacuum():
            for _ in range(20):
                known = [scan.ScanWindow("default", priority) for priority in range(count)]
                scan.scan_windows(session.connection, known, names)
            plans = sql(session.connection, "SELECT custom_plans, generic_plans FROM pg_prepared_statements")

        assert plans == [(5, 15)]

    @pytest.mark.system
    @pytest.mark.parametrize("count", [1, 3])
    @pytest.mark.parametrize("scan_cursor", [float("-inf"), 2e9], ids=["many are left", "none is"])
    def test_claims_use_a_generic_plan(self, count, scan_cursor):
        """Even if statistics tell the planner that few jobs match."""
        names = [f"queue {number}" for number in range(count)]
        for name in names:
            enqueue_jobs(20_000 // count, queue_name=name)
        run_sql("ANALYZE django_pgqueue_job")

        with worker_session() as session, without_autovacuum():
            ranges = [
                queue_range._replace(cursor_at=scan_cursor)
                for queue_range in claiming.scan_queues(session.connection, names)
            ]
            for limit in (1, 10, 2, 5) * 5:
                found = claiming.claim(session.connection, ranges, "worker/1", limit, 60)
                assert len(found) == (limit if scan_cursor < 0 else 0)
            plans = sql(
                session.connection,
                "SELECT custom_plans, generic_plans FROM pg_prepared_statements WHERE statement LIKE '%lease_until%'",
            )

        assert plans == [(5, 15)]

    def test_nothing_is_prepared_behind_a_pooler(self, monkeypatch):
        monkeypatch.setattr(connection_module, "is_pooled", lambda connection: True)
        enqueue_jobs(3)

        with worker_session() as session:
            assert self.run_some(session) == set()


def test_instrumentation_does_not_disable_timeouts(monkeypatch):
    """OpenTelemetry replaces the cursor factory after connecting."""
    connect = psycopg.Connection.connect.__func__

    def traced(cls, *args, cursor_factory=None, **kwargs):
        connection = connect(cls, *args, cursor_factory=cursor_factory, **kwargs)
        connection.cursor_factory = type("Traced", (cursor_factory or psycopg.Cursor,), {})
        return connection

    monkeypatch.setattr(psycopg.Connection, "connect", classmethod(traced))
    with worker_session() as session:
        assert isinstance(session.connection.cursor(), _WatchedCursor)


class TestTimeouts:
    def test_pooled_transaction_sets_its_own_timeouts(self, monkeypatch):
        monkeypatch.setattr(connection_module, "is_pooled", lambda connection: True)
        with worker_session() as session:
            for setting in ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"):
                sql(session.connection, f"SET {setting} = '7s'")

            assert ask(session, _SHOW_LIMITS) == [("10s", "500ms", "10s")]

    @pytest.mark.parametrize(
        ("session_limit", "transaction_limit", "expected"),
        [(5.0, None, "5s"), (5.0, 2.0, "2s"), (5.0, 9.0, "5s"), (60.0, None, "10s")],
    )
    def test_shortest_timeout_applies(self, session_limit, transaction_limit, expected):
        session = Session("default", "test", session_limit)

        with session.transaction(transaction_limit) as connection:
            assert sql(connection, _SHOW_LIMITS) == [(expected, "500ms", expected)]

        session.close()

    @pytest.mark.parametrize(
        ("parameters", "limit", "seconds"),
        [
            ({"connect_timeout": 10}, 10.0, 10),
            ({"connect_timeout": "3"}, 10.0, 3),
            ({"connect_timeout": 0}, 10.0, 10),
            ({"connect_timeout": 60, "host": "one"}, 10.0, 10),
            ({"connect_timeout": 10, "host": "one,two"}, 10.0, 5),
            ({"connect_timeout": 10, "hostaddr": "10.0.0.1,10.0.0.2,10.0.0.3"}, 10.0, 3),
            ({"connect_timeout": 10, "host": ",".join("abcdefghijkl")}, 10.0, 2),
            ({"connect_timeout": 10, "host": "one"}, 3.75, 3),
            ({"connect_timeout": 10, "host": "one"}, 0.25, 2),
        ],
    )
    def test_connect_timeout_is_shared_between_hosts(self, parameters, limit, seconds):
        assert _connect_seconds(parameters, limit) == seconds

    @pytest.mark.parametrize("hosts", [1, 3, 12])
    @pytest.mark.parametrize("lease", [1.0, 6.0, 60.0, 3_600.0])
    def test_recovery_waits_for_the_slowest_healthy_reconnect(self, monkeypatch, lease, hosts):
        """That is a connection attempt that times out on every address, the retry delay, and the renewal."""
        monkeypatch.setattr(random, "uniform", lambda low, high: high)
        config = worker_config(lease=lease, database="several")
        outage = Outage(logging.DEBUG)
        longest_pause = max(outage.failed(psycopg.OperationalError()) for _ in range(20))

        with database_alias("several", host=",".join(["host"] * hosts)):
            maintenance = MaintenanceThread(config, "test", children=list)
            connecting = maintenance.session._parameters()["connect_timeout"] * hosts * ADDRESSES_PER_HOST

        renewing = min(longest_pause, config.renewal_interval) + maintenance.session.limit_seconds
        assert maintenance.session.reconnect_seconds >= connecting + renewing


_SHOW_LIMITS = """
SELECT current_setting('statement_timeout'), current_setting('lock_timeout'),
       current_setting('idle_in_transaction_session_timeout')
"""
