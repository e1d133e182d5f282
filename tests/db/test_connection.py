"""A worker's session and its watchdog: nothing that the database is asked is waited for without a limit."""

import logging
import random
import threading
import time

import psycopg
import pytest
from django.db import connections

from django_pgqueue.core.outcomes import Succeeded
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import connection as connection_module
from django_pgqueue.db import scan as scan
from django_pgqueue.db.connection import ADDRESSES_OF_A_HOST, Session, _connect_seconds, _WatchedCursor
from django_pgqueue.db.finalize import finalize
from django_pgqueue.db.reconnect import Outage
from django_pgqueue.worker.maintenance.loop import MaintenanceThread
from django_pgqueue.worker.watchdog import Watchdog
from tests.support.helpers import (
    PATIENCE_SECONDS,
    InThread,
    database_alias,
    enqueue,
    enqueue_jobs,
    here,
    row,
    sql,
    wait_for_lock_wait,
    wait_patiently,
    wait_until,
    worker_config,
    worker_session,
)
from tests.support.proxy import Proxy
from tests.support.workers import barrier

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def proxy():
    with Proxy.to_database() as proxy:
        too_late = threading.Timer(PATIENCE_SECONDS, proxy.reset)  # what is never broken off fails
        too_late.start()
        try:
            yield proxy
        finally:
            too_late.cancel()
            too_late.join()


@pytest.fixture
def session(proxy):
    """Through the proxy, and watched; the server may take half a second."""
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


class TestWithoutAnAnswer:
    def test_a_statement_fails_and_the_next_round_has_a_new_connection(self, proxy, session):
        assert ask(session) == [(1,)]
        proxy.blackhole(new=False)

        with pytest.raises(psycopg.OperationalError, match=r"no response within 0\.75 s"):
            ask(session)

        assert ask(session) == [(1,)]

    def test_a_commit_fails_too_although_it_has_happened(self, proxy, session):
        job_id = enqueue()
        lost = proxy.drop_commit_reply("priority = 7", silently=True)

        with pytest.raises(psycopg.OperationalError, match="no answer"):
            ask(session, "UPDATE django_pgqueue_job SET priority = 7 RETURNING id")

        assert lost.happened
        assert row(job_id, "priority") == (7,)

    def test_the_rows_of_half_a_transaction_are_free_when_the_server_gives_it_up(self, proxy, session):
        job_id = enqueue()

        with pytest.raises(psycopg.OperationalError, match="no answer"), session.transaction() as connection:
            sql(connection, "SELECT 1 FROM django_pgqueue_job FOR UPDATE")
            proxy.blackhole(new=False)
            sql(connection, "SELECT 2")

        here("UPDATE django_pgqueue_job SET priority = 7")  # waits, if need be
        assert row(job_id, "priority") == (7,)

    def test_connecting_takes_no_longer_than_it_may(self, proxy):
        with proxy.alias("impatient", connect_timeout=2) as alias:
            proxy.blackhole()

            with pytest.raises(psycopg.errors.ConnectionTimeout):
                ask(Session(alias, "test impatient"))

    def test_whoever_looks_can_tell_waiting_from_doing_nothing(self, proxy):
        def end_once_it_waits(end):
            wait_until(lambda: session.is_waiting, "the session to wait")
            end()

        with proxy.alias(connect_timeout=PATIENCE_SECONDS) as alias, worker_session(alias) as session:
            assert not session.is_waiting
            proxy.blackhole()
            looking = InThread(lambda: end_once_it_waits(proxy.reset))
            with pytest.raises(psycopg.OperationalError):
                ask(session)
            looking.result()
            proxy.forward()

            with session.transaction():
                assert not session.is_waiting
            wait_patiently(session.connection)
            with barrier(51) as lock:
                looking = InThread(lambda: end_once_it_waits(lock.release))
                sql(session.connection, "SELECT pg_advisory_xact_lock_shared(51)")
                looking.result()


class TestBreakingOff:
    """In two steps: the first time a statement is found overdue, the process itself may have stood still."""

    def wait(self, times):
        """Break off *times* what waits for a lock; return its answer."""
        with worker_session() as session, barrier(52) as lock:
            wait_patiently(session.connection)
            asking = InThread(lambda: ask(session, "SELECT 'answered' FROM pg_advisory_xact_lock_shared(52)"))
            wait_for_lock_wait(connections["default"], session._connection.info.backend_pid)
            for _ in range(times):
                session.abort_if_overdue(time.monotonic() + 1_000)
            if times < 2:
                lock.release()
            return asking.result()

    def test_once_lets_an_answer_arrive(self):
        assert self.wait(times=1) == [("answered",)]

    def test_twice_ends_the_wait(self):
        with pytest.raises(psycopg.OperationalError, match="no response within 15 s"):
            self.wait(times=2)

    def test_an_idle_connection_is_left_alone(self):
        with worker_session() as session:
            assert ask(session) == [(1,)]
            backend = session.connection.info.backend_pid

            for _ in range(3):
                session.abort_if_overdue(time.monotonic() + 1_000)

            assert ask(session, "SELECT pg_backend_pid()") == [(backend,)]


class TestPrepared:
    """What is planned longer than it runs; but arrays of fences must be seen when they are planned."""

    def run_some(self, session):
        for _ in range(3):
            with session.transaction() as connection:
                ranges = claiming.due(claiming.scan_queues(connection, ["default"]))
                jobs = claiming.claim(connection, ranges, "worker/1", 1, 60)
                finalize(connection, [Succeeded(job.claim) for job in jobs])
        return {statement for (statement,) in sql(session.connection, "SELECT statement FROM pg_prepared_statements")}

    def test_claims_looks_and_the_ending_of_one_job_are_prepared_in_a_session_of_the_worker_s_own(self):
        enqueue_jobs(3)

        with worker_session() as session:
            prepared = self.run_some(session)

        assert len(prepared) == 3
        assert all("lease_until" in statement or "RECURSIVE" in statement for statement in prepared)

    @pytest.mark.parametrize("count", [0, 1, 10])
    @pytest.mark.parametrize("names", [None, ["default"]], ids=["all queues", "named"])
    def test_looks_are_not_planned_again_and_again(self, names, count):
        """Whatever is known, the plan is the same, and takes longer to find than the jobs."""
        enqueue_jobs(count)

        with worker_session() as session:
            for _ in range(20):
                known = [scan.ScanWindow("default", priority) for priority in range(count)]
                scan.scan_windows(session.connection, known, names)
            plans = sql(session.connection, "SELECT custom_plans, generic_plans FROM pg_prepared_statements")

        assert plans == [(5, 15)]

    @pytest.mark.parametrize("count", [1, 3])
    @pytest.mark.parametrize("floor", [float("-inf"), 2e9], ids=["many are left", "none is"])
    def test_claims_are_not_planned_again_and_again(self, count, floor):
        """Nor where the planner knows from statistics how few jobs it is about, this time."""
        names = [f"queue {number}" for number in range(count)]
        for name in names:
            enqueue_jobs(20_000 // count, queue_name=name)
        here("ANALYZE django_pgqueue_job")

        with worker_session() as session:
            ranges = [
                queue_range._replace(cursor_at=floor) for queue_range in claiming.scan_queues(session.connection, names)
            ]
            for limit in (1, 10, 2, 5) * 5:
                found = claiming.claim(session.connection, ranges, "worker/1", limit, 60)
                assert len(found) == (limit if floor < 0 else 0)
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


def test_a_tool_that_traces_statements_leaves_the_limits_in_force(monkeypatch):
    """As OpenTelemetry does it: what makes cursors is replaced after the connection was made."""
    connect = psycopg.Connection.connect.__func__

    def traced(cls, *args, cursor_factory=None, **kwargs):
        connection = connect(cls, *args, cursor_factory=cursor_factory, **kwargs)
        connection.cursor_factory = type("Traced", (cursor_factory or psycopg.Cursor,), {})
        return connection

    monkeypatch.setattr(psycopg.Connection, "connect", classmethod(traced))
    with worker_session() as session:
        assert isinstance(session.connection.cursor(), _WatchedCursor)


class TestLimits:
    def test_behind_a_pooler_a_round_has_limits_of_its_own_whatever_the_session_has(self, monkeypatch):
        monkeypatch.setattr(connection_module, "is_pooled", lambda connection: True)
        with worker_session() as session:
            for setting in ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"):
                sql(session.connection, f"SET {setting} = '1ms'")

            assert ask(session, _SHOW_LIMITS) == [("10s", "500ms", "10s")]

    @pytest.mark.parametrize(
        ("session_limit", "round_limit", "expected"),
        [(5.0, None, "5s"), (5.0, 2.0, "2s"), (5.0, 9.0, "5s"), (60.0, None, "10s")],
    )
    def test_the_shortest_limit_counts(self, session_limit, round_limit, expected):
        session = Session("default", "test", session_limit)

        with session.transaction(round_limit) as connection:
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
    def test_all_hosts_together_have_a_limit(self, parameters, limit, seconds):
        assert _connect_seconds(parameters, limit) == seconds

    @pytest.mark.parametrize("hosts", [1, 3, 12])
    @pytest.mark.parametrize("lease", [1.0, 6.0, 60.0, 3_600.0])
    def test_recovery_waits_for_as_long_as_a_healthy_worker_may_need_to_come_back(self, monkeypatch, lease, hosts):
        """A try at addresses where nobody is, the pause after it, and the renewal."""
        monkeypatch.setattr(random, "uniform", lambda low, high: high)
        config = worker_config(lease=lease, database="several")
        outage = Outage(logging.DEBUG)
        longest_pause = max(outage.failed(psycopg.OperationalError()) for _ in range(20))

        with database_alias("several", host=",".join(["host"] * hosts)):
            upkeep = MaintenanceThread(config, "test", children=list)
            connecting = upkeep.session._parameters()["connect_timeout"] * hosts * ADDRESSES_OF_A_HOST

        renewing = min(longest_pause, config.renewal_interval) + upkeep.session.limit_seconds
        assert upkeep.session.reconnect_seconds >= connecting + renewing


_SHOW_LIMITS = """
SELECT current_setting('statement_timeout'), current_setting('lock_timeout'),
       current_setting('idle_in_transaction_session_timeout')
"""
