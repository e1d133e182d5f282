"""Behind a pooler, a worker changes no other client's session, and jobs are as isolated as the pooler allows."""

import logging
from contextlib import closing, contextmanager
from types import SimpleNamespace
from urllib.parse import urlsplit

import psycopg
import pytest
from django.db import connection, connections
from psycopg.conninfo import conninfo_to_dict

from django_pgqueue import once
from django_pgqueue.core.conf import Reuse
from django_pgqueue.db import worker_locks
from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.client.poolers import share_server_sessions
from django_pgqueue.execution import query_cancel
from django_pgqueue.execution.connections import logins, session_pool
from django_pgqueue.execution.connections.sessions import SessionRequest
from django_pgqueue.models import Job
from django_pgqueue.monitoring import doctor
from django_pgqueue.worker.supervisor.listener import Listener
from tests.support.app import model_tasks, transaction_tasks
from tests.support.app.worker_tasks import fail, leave_mark
from tests.support.database.session_state import LEFT, run_jobs_of_a_slot, state
from tests.support.helpers import InThread, backend, database_alias, run_sql, sql, wait_until, worker_config
from tests.support.servers.pooler import pgbouncer
from tests.support.workers.stand_ins import FakeChildren

pytestmark = [pytest.mark.pgbouncer, pytest.mark.django_db(transaction=True)]

CONNECT_QUERY = "SET search_path = public, shop; SET statement_timeout = 55000"
OWN_STATE_SQL = """
PREPARE theirs AS SELECT 1; LISTEN theirs; SELECT pg_advisory_lock(1); CREATE TEMPORARY TABLE theirs ();
DECLARE theirs CURSOR WITH HOLD FOR SELECT 1; SET app.tenant = 'theirs'
"""
SESSION_SQL = """
SELECT pg_backend_pid(), current_user, current_setting('app.tenant', true), to_regclass('pg_temp.theirs')::text,
       ARRAY(SELECT name FROM pg_prepared_statements), ARRAY(SELECT name FROM pg_cursors WHERE is_holdable),
       ARRAY(SELECT pg_listening_channels()),
       ARRAY(SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
"""


def session_state(client):
    settings = sql(client, "SELECT name, setting FROM pg_settings WHERE name !~ '^plpgsql'")  # these appear on loading
    return {"session": sql(client, SESSION_SQL), **dict(settings)}


def client(url):
    name = connection.settings_dict["NAME"]
    return closing(psycopg.connect(url, dbname=name, autocommit=True, prepare_threshold=None))


@contextmanager
def alias_through(url, **options):
    with database_alias("pooled", **options) as pooled:
        pooled.settings_dict.update(HOST=urlsplit(url).hostname, PORT=urlsplit(url).port)
        yield pooled


@pytest.fixture
def connect_tasks_through(monkeypatch):
    def connect(url):
        monkeypatch.setitem(connections.settings["default"], "HOST", urlsplit(url).hostname)
        monkeypatch.setitem(connections.settings["default"], "PORT", urlsplit(url).port)

    connection.ensure_connection()  # the test's own connection stays direct
    session_pool.install()
    yield connect
    session_pool.uninstall()


def test_a_worker_leaves_a_shared_session_as_it_found_it(start_worker):
    """The pool has a single session, so that every statement of the worker reaches it."""
    with pgbouncer("transaction", pool_size=1, connect_query=CONNECT_QUERY) as url, client(url) as web:
        sql(web, OWN_STATE_SQL)
        before = session_state(web)
        leave_mark.enqueue("ordinary")
        fail.enqueue("permanent")
        transaction_tasks.write_atomically.enqueue()
        model_tasks.step.enqueue_many([[1], [2]])

        worker = start_worker(DATABASE_URL=url, POLL_SECONDS="0.1")
        worker.wait_for_log("Notifications do not arrive")
        wait_until(lambda: Job.objects.filter(status="done").count() == 4, "the jobs")
        worker.wait_for_log("through a pooler")
        assert worker.stop() == 0

        assert session_state(web) == before


def test_jobs_keep_the_poolers_settings(connect_tasks_through, caplog):
    def report():
        return once(f"effect {next(numbers)}", list), run_sql("SHOW search_path"), run_sql("SHOW statement_timeout")

    numbers = iter(range(3))
    with pgbouncer("transaction", pool_size=1, connect_query=CONNECT_QUERY) as url, caplog.at_level(logging.INFO):
        connect_tasks_through(url)

        assert run_jobs_of_a_slot(*[report] * 3) == [([], [("public, shop",)], [("55s",)])] * 3

    assert caplog.text.count("through a pooler") == 1


def test_in_session_mode_a_task_sees_no_state_from_the_previous_task(connect_tasks_through):
    with pgbouncer("session", pool_size=1) as url:
        connect_tasks_through(url)

        before, *answers = run_jobs_of_a_slot(state, *[task for leave in LEFT.values() for task in (leave, state)])

    assert answers[1::2] == [before] * len(LEFT)


def test_in_transaction_mode_no_transaction_outlives_its_job(connect_tasks_through):
    with pgbouncer("transaction", pool_size=1) as url:
        connect_tasks_through(url)

        before, _, after = run_jobs_of_a_slot(state, LEFT["a transaction"], state)

    assert after == before


def test_logins_that_overlap_leave_no_name_that_recovery_would_look_for(connect_tasks_through):
    """The other login finds the pooler while this one is under way."""
    with pgbouncer("transaction", pool_size=1) as url, client(url) as web:
        parameters = {**conninfo_to_dict(url), "application_name": "pgqueue task abc", "autocommit": True}
        request = SessionRequest(None, parameters)

        def connect_slowly(**parameters):
            logins.log_in(psycopg, request, Reuse.NEVER).close()
            return psycopg.connect(**parameters)

        with logins.log_in(SimpleNamespace(connect=connect_slowly), request, Reuse.NEVER) as task:
            task.execute("SELECT 1")

        assert sql(web, "SHOW application_name") == [("",)]


def test_a_listeners_old_session_is_not_ended_once_another_client_has_it():
    with pgbouncer("session", pool_size=1) as url, closing(Session("default", "pgqueue listener")) as later:
        with alias_through(url), closing(Session("pooled", "pgqueue listener")) as lost:
            lost.identify()
            identity = worker_locks.prepare(lost.connection)
        with client(url) as web:
            assert sql(web, "SELECT pg_backend_pid()") == [(identity.pid,)]

            worker_locks.end_session(later.connection, identity)

            assert sql(web, "SELECT pg_backend_pid()") == [(identity.pid,)]


def test_assumed_role_applies_only_to_the_workers_transactions():
    with (
        pgbouncer("transaction", pool_size=1) as url,
        client(url) as web,
        alias_through(url, assume_role="pg_monitor"),
        closing(Session("pooled", "pgqueue test")) as session,
    ):
        before = session_state(web)

        with session.single() as ours:
            assert sql(ours, "SELECT current_user") == [("pg_monitor",)]

        assert session_state(web) == before


def test_in_session_mode_the_listener_assumes_the_role():
    with pgbouncer("session") as url, alias_through(url, assume_role="pg_monitor"):

        def report_roles():
            roles.extend(
                sql(each.connection, "SELECT current_user") for each in (listening._session, listening._waiter)
            )
            listening.stop()

        roles = []
        listening = Listener(worker_config(database="pooled"), FakeChildren(on_wake=report_roles), check_claims=list)
        listening._listen()
        listening._close()

    assert roles == [[("pg_monitor",)]] * 2


@pytest.mark.parametrize("sessions", [1, 2, 3])
@pytest.mark.parametrize("round_robin", [0, 1])
def test_transaction_mode_is_detected_in_any_order_of_reuse(sessions, round_robin):
    settings = f"server_round_robin = {round_robin}"
    with pgbouncer("transaction", settings=settings) as url, client(url) as a, client(url) as b, client(url) as c:
        for statement in ("BEGIN", "COMMIT"):
            for each in (a, b, c)[:sessions]:
                sql(each, statement)

        assert share_server_sessions(a, b)


def test_a_statement_is_cancelled_through_the_pooler(libpq):
    with pgbouncer("transaction") as url, alias_through(url) as pooled:
        pooled.ensure_connection()
        raw = pooled.connection
        sleeping = InThread(lambda: raw.execute("SELECT pg_sleep(600)"))
        wait_until(lambda: run_sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"), "the statement")
        wait_until(lambda: raw.info.transaction_status == psycopg.pq.TransactionStatus.ACTIVE, "libpq to notice")

        query_cancel.cancel_statement(pooled, raw)

        with pytest.raises(psycopg.errors.QueryCanceled):
            sleeping.result()
        assert sql(raw, "SELECT 1") == [(1,)]


@pytest.mark.parametrize(
    ("mode", "size", "reuse", "severity", "text", "is_advised"),
    [
        ("transaction", 1, True, "info", "pooler in transaction mode", True),
        ("transaction", 5, "always", "info", "pooler in transaction mode", False),
        ("session", 5, True, "info", "pooler in session mode", False),
        ("session", 5, "always", "warning", "roles, settings and locks", False),
        ("session", 5, "persistent", "warning", '"persistent", but the pooler is in session mode', False),
        ("session", 1, True, "info", "could not be tested", False),
    ],
)
def test_doctor_reports_the_mode(settings, mode, size, reuse, severity, text, is_advised):
    with pgbouncer(mode, pool_size=size) as url, alias_through(url):
        settings.TASKS = {"default": backend("default", "email", "slow", DATABASE="pooled", REUSE_CONNECTIONS=reuse)}

        [problem] = [each for each in doctor.examine("pooled") if each.kind == "pooler"]

    assert (problem.severity, text in problem.text, '"always"' in problem.remedy) == (severity, True, is_advised)
