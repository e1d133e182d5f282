"""Recovery ends the sessions of a dead or lost child, and no others."""

import signal
import socket
import time
from contextlib import ExitStack, closing, contextmanager
from unittest import mock

import psycopg
import pytest
from django.db import connection
from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.db import worker_locks
from django_pgqueue.db.client import termination
from django_pgqueue.models import Job
from django_pgqueue.worker.ipc.claim_table import ClaimState
from django_pgqueue.worker.maintenance import left_sessions, recovery
from django_pgqueue.worker.maintenance.heartbeat import Heartbeat
from django_pgqueue.worker.maintenance.recovery import DeadChild, DeadChildren, DeadWorkers
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from django_pgqueue.worker.quarantine import Quarantine
from tests.support.app.worker_tasks import lock_and_fork
from tests.support.database.roles import worker_role  # noqa: F401
from tests.support.helpers import (
    InThread,
    claim_one,
    configured_alias,
    database_alias,
    expire_lease,
    row,
    run_sql,
    sql,
    wait_until,
    worker_config,
)
from tests.support.jobs import enqueue
from tests.support.servers.pooler import pooler_of_test_server
from tests.support.servers.proxy import Proxy
from tests.support.workers.probes import free_port
from tests.support.workers.processes import RECOVERING, barrier, expire_until_recovered, wait_for_mark, wait_for_status

pytestmark = pytest.mark.django_db(transaction=True)

CHILD = "host:1:aaaaaaaa:2:bbbbbbbb"
TASKS, CONTROL_LOOP = "pgqueue task bbbbbbbb", "pgqueue child 1 bbbbbbbb"


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch):
    monkeypatch.setattr(recovery, "CONFIRM_SECONDS", 0.0)
    monkeypatch.setattr(left_sessions, "LAST_STATEMENT_SECONDS", 0.0)


@pytest.fixture
def open_session():
    """Return a function that opens a session with a name, and leaves it in a transaction."""
    with ExitStack() as cleanup:

        def open_(name=TASKS, **changes):
            parameters = {**connection.get_connection_params(), "application_name": name, **changes}
            opened = psycopg.connect(**parameters)
            cleanup.callback(opened.close)
            opened.execute("SELECT 1")
            return opened

        yield open_


def is_open(session):
    try:
        return bool(session.execute("SELECT 1"))
    except psycopg.OperationalError:
        return False


def claim(owner=f"{CHILD}/1", *, is_expired=True):
    job_id = enqueue()
    claim_one(owner)
    if is_expired:
        expire_lease(job_id)
    return job_id


def recover_expired(session):
    heartbeat = Heartbeat(worker_config(), session, children=list)
    DeadWorkers(worker_config(), session, heartbeat, Quarantine("recovered"), lambda jobs: None).recover()


def recover_dead(session, *, had_jobs=True):
    held = [ClaimState(Claim(1, 1), started=True)] * had_jobs
    child = DeadChild(CHILD, CONTROL_LOOP, held, "SIGKILL", time.monotonic(), blames_tasks=True)
    return DeadChildren(worker_config(), session, Quarantine("recovered"), lambda jobs: None).recover(child)


both_ways = pytest.mark.parametrize("recover", [recover_expired, recover_dead])


@both_ways
def test_only_the_childs_sessions_are_ended(session, open_session, worker_role, recover):  # noqa: F811
    claim()
    ours = [open_session(), open_session()]
    others = [open_session(name) for name in ("pgqueue task cccccccc", f"{TASKS} fork", "bbbbbbbb", "")]
    others.append(open_session(user=worker_role.name))

    recover(session)

    assert not any(map(is_open, ours))
    assert all(map(is_open, others))


@pytest.mark.parametrize(("recover", "stays"), [(recover_expired, True), (recover_dead, False)])
def test_a_copy_of_the_database_ends_no_sessions_of_the_original(session, open_session, recover, stays):
    claim()
    elsewhere, control_loop = open_session(dbname="postgres"), open_session(CONTROL_LOOP)

    recover(session)

    assert (is_open(elsewhere), is_open(control_loop)) == (stays, stays)


@pytest.mark.parametrize("name", [f"{CHILD}/1", f"{CHILD}/2"])
def test_a_child_keeps_its_sessions_until_its_last_job_is_recovered(session, open_session, name):
    expired, renewed = claim(), claim(name, is_expired=False)
    task = open_session()

    recover_expired(session)
    assert row(expired, "status") == ("pending",)
    assert is_open(task)

    expire_lease(renewed)
    recover_expired(session)
    assert not is_open(task)


@contextmanager
def jobs_copied_to(schema):
    run_sql(f"CREATE SCHEMA {schema} CREATE TABLE django_pgqueue_job (LIKE public.django_pgqueue_job)")
    try:
        run_sql(f"INSERT INTO {schema}.django_pgqueue_job SELECT * FROM django_pgqueue_job")
        yield
    finally:
        run_sql(f"DROP SCHEMA {schema} CASCADE")


@pytest.mark.parametrize("schema", ["original", '"100% Original"'])
def test_a_copy_in_another_schema_spares_the_original(open_session, worker_role, server_is_old, schema):  # noqa: F811
    job_id = claim(is_expired=False)
    task = open_session()

    with jobs_copied_to(schema), database_alias("assumed", assume_role=worker_role.name):
        expire_lease(job_id)
        with closing(MaintenanceSession(worker_config(database="assumed"))) as session:
            recover_expired(session)

    assert row(job_id, "status") == ("pending",)
    assert is_open(task)


def test_a_backup_or_a_temporary_copy_of_the_table_protects_no_session(session, open_session):
    claim()
    task = open_session()
    open_session("report", autocommit=True).execute("CREATE TEMP TABLE django_pgqueue_job (id int)")

    with jobs_copied_to("backup"):
        recover_expired(session)

    assert not is_open(task)


@pytest.mark.parametrize(
    "statement",
    [
        "REVOKE USAGE ON SCHEMA other FROM {role}",
        "REVOKE SELECT ON other.django_pgqueue_job FROM {role}",
        "DROP TABLE other.django_pgqueue_job; CREATE VIEW other.django_pgqueue_job AS SELECT 1 AS id;"
        " GRANT SELECT ON other.django_pgqueue_job TO {role}",
    ],
    ids=["no usage", "no select", "view"],
)
def test_a_view_or_an_unreadable_table_protects_no_session(open_session, worker_role, server_is_old, statement):  # noqa: F811
    role = worker_role.name
    claim()
    task = open_session(user=role)

    with jobs_copied_to("other"), database_alias("restricted", user=role):
        run_sql(f"GRANT USAGE ON SCHEMA other TO {role}; GRANT SELECT ON other.django_pgqueue_job TO {role}")
        run_sql(statement.format(role=role))
        with closing(MaintenanceSession(worker_config(database="restricted"))) as session:
            recover_expired(session)

    assert not is_open(task)


def test_if_another_schemas_table_fails_the_jobs_are_recovered_and_the_log_says_why(session, open_session, caplog):
    job_id = claim()
    task = open_session()

    with jobs_copied_to("other"):
        run_sql("ALTER TABLE other.django_pgqueue_job DROP lease_until")
        recover_expired(session)

    assert row(job_id, "status") == ("pending",)
    assert is_open(task)
    assert "may still hold locks, because checking them failed" in caplog.text


@pytest.mark.parametrize(("recover", "stays"), [(recover_expired, True), (recover_dead, False)])
def test_a_child_that_may_be_alive_keeps_its_sessions_without_locks(session, open_session, recover, stays):
    claim()
    idle, with_lock = open_session(autocommit=True), open_session(autocommit=True)
    with_lock.execute("SELECT pg_advisory_lock(8)")

    recover(session)

    assert (is_open(idle), is_open(with_lock)) == (stays, False)


def test_a_session_that_was_used_after_the_expiry_stays(session, open_session):
    job_id = claim()
    [job] = Job.objects.filter(pk=job_id)
    Job.objects.recover()
    task = open_session()

    left_sessions.end_after_expiry(session, [job], expired_seconds=30)

    assert is_open(task)


def test_a_child_that_exits_without_jobs_keeps_its_sessions(session, open_session):
    task = open_session()

    assert recover_dead(session, had_jobs=False)
    assert is_open(task)


@both_ways
def test_no_session_is_ended_through_a_pooler(session, open_session, recover):
    claim()
    task = open_session()
    session.connection.is_direct = False

    recover(session)

    assert is_open(task)


@both_ways
def test_a_session_that_is_used_after_it_was_found_stays(session, open_session, monkeypatch, recover):
    claim()
    task = open_session()
    monkeypatch.setattr(termination, "_is_pgpool", lambda *arguments: not task.execute("SELECT 2"))

    assert not recover(session)
    assert is_open(task)


@both_ways
def test_pgpool_is_looked_for_only_if_there_is_a_session_to_end(session, monkeypatch, recover):
    """That leaves an error in the server's log."""
    claim()
    monkeypatch.setattr(termination, "_is_pgpool", is_pgpool := mock.Mock())

    recover(session)
    worker_locks.end_session(session.connection, worker_locks.prepare(session.connection))

    is_pgpool.assert_not_called()


@pytest.mark.parametrize(
    ("changes", "stays"),
    [
        ({}, True),
        ({"NAME": "reports"}, False),
        ({"NAME": ""}, False),
        ({"NAME": "", "OPTIONS": {"service": "x"}}, True),
    ],
)
def test_an_alias_that_cannot_be_tested_for_pgpool_protects_its_database(session, open_session, caplog, changes, stays):
    job_id = claim()
    task = open_session()
    with configured_alias("elsewhere") as elsewhere:
        elsewhere.settings_dict.update(PORT="no number", **changes)

        assert recover_dead(session)

    assert row(job_id, "status") == ("pending",)
    assert is_open(task) == stays
    assert ("whether the database 'elsewhere' is behind Pgpool-II" in caplog.text) == stays


@both_ways
@pytest.mark.parametrize("hosts", ["127.0.0.1", "/no/such/folder", "127.0.0.1,/no/such/folder"])
def test_an_address_at_which_nothing_listens_protects_no_session(session, open_session, recover, hosts):
    claim()
    task = open_session()
    with configured_alias("replica") as replica:
        replica.settings_dict.update(HOST=hosts, PORT=free_port())

        recover(session)

    assert not is_open(task)


@pytest.mark.system
@pytest.mark.parametrize("ports", ["{silent},{closed}", "{closed},{silent}"])
def test_an_address_that_does_not_respond_may_be_a_full_pgpool(session, open_session, ports):
    claim()
    task = open_session()
    with socket.create_server(("127.0.0.1", 0)) as silent, configured_alias("pooled") as pooled:
        ports = ports.format(silent=silent.getsockname()[1], closed=free_port())
        pooled.settings_dict.update(HOST="127.0.0.1,127.0.0.1", PORT=ports)

        recover_dead(session)

    assert is_open(task)


def test_a_server_that_stalls_after_the_login_may_be_pgpool(monkeypatch):
    monkeypatch.setattr(termination, "PGPOOL_SQL", "SELECT pg_advisory_xact_lock_shared(9)")
    monkeypatch.setattr(termination, "OTHER_ALIAS_SECONDS", 0.01)

    with barrier(9), pytest.raises(psycopg.OperationalError, match="no response"):
        termination._leads_to_pgpool(connection.get_connection_params())


@pytest.mark.pgbouncer
@pytest.mark.parametrize("limit", ["", "max_client_conn = 1", "query_wait_timeout = 0.1"])
def test_a_full_pgbouncer_protects_no_session(session, open_session, limit):
    claim()
    task = open_session()
    with pooler_of_test_server("transaction", pool_size=1, settings=limit) as pooler, configured_alias("web") as web:
        web.settings_dict.update(HOST="127.0.0.1", PORT=pooler.conninfo["port"])
        open_session("request", **pooler.conninfo)

        for _ in range(3):  # One of a thousand random numbers looks like a pid.
            recover_dead(session)

    assert not is_open(task)


def test_another_direct_address_protects_no_session(session, open_session):
    claim()
    task = open_session()
    with Proxy.to_database() as proxy, configured_alias("relayed") as relayed:
        address = conninfo_to_dict(proxy.url)
        relayed.settings_dict.update(HOST=address["host"], PORT=address["port"])

        recover_dead(session)

    assert not is_open(task)


@pytest.mark.parametrize("name", ["HOST", "PORT", "host", "hostaddr", "port", "service"])
def test_an_alias_that_differs_in_one_setting_or_option_has_another_address(name):
    with configured_alias("pooled") as pooled:
        settings = pooled.settings_dict
        (settings if name.isupper() else settings["OPTIONS"])[name] = "9999"

        assert termination.other_aliases("default", {"another", settings["NAME"]}) == ["pooled"]


def test_a_database_of_another_vendor_is_not_tested_for_pgpool():
    with configured_alias("legacy") as legacy:
        legacy.vendor, legacy.settings_dict["PORT"] = "mysql", 9999

        assert termination.other_aliases("default", {legacy.settings_dict["NAME"]}) == []


def test_a_harmless_alias_does_not_hide_one_that_may_be_pgpool(session, open_session):
    claim()
    task = open_session()
    with configured_alias("replica") as replica, configured_alias("pooled") as pooled:
        replica.settings_dict.update(HOST="127.0.0.1", PORT=free_port())
        pooled.settings_dict.update(PORT="no number")

        recover_dead(session)

    assert is_open(task)


def test_an_address_that_rejects_the_login_may_be_pgpool(session, open_session):
    claim()
    task = open_session()
    with Proxy.to_database() as proxy, configured_alias("pooled") as pooled:
        address = conninfo_to_dict(proxy.url)
        pooled.settings_dict.update(HOST=address["host"], PORT=address["port"], USER="no_such_role")

        recover_dead(session)

    assert is_open(task)


def test_a_server_that_does_not_respond_is_given_up(open_session):
    busy = open_session("recovery", autocommit=True)

    with barrier(9), pytest.raises(psycopg.OperationalError, match="no response"):
        termination.terminate(busy, SQL("(SELECT pg_advisory_xact_lock_shared(9) IS NULL)"), 0.01)

    assert busy.closed


@pytest.mark.parametrize(
    ("name", "statement", "is_ended"),
    [(TASKS, "query", True), (TASKS, "COMMIT", False), (CONTROL_LOOP, "query", False)],
)
def test_a_statement_that_records_an_outcome_may_finish(session, open_session, name, statement, is_ended):
    dead = open_session(name)
    dead.execute(
        "CREATE TEMP TABLE slow (n int); CREATE FUNCTION pg_temp.wait() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NEW; END'; CREATE CONSTRAINT TRIGGER wait AFTER INSERT"
        " ON slow INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pg_temp.wait(); INSERT INTO slow VALUES (1)"
    )
    with barrier(7):
        call = InThread(dead.commit if statement == "COMMIT" else lambda: dead.execute("SET CONSTRAINTS ALL IMMEDIATE"))
        wait_until(lambda: run_sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory'"), "the statement")

        is_complete = recover_dead(session)

    assert is_complete == is_ended
    wait_until(lambda: not call.is_running)
    assert dead.closed == is_ended


@both_ways
def test_an_assumed_role_does_not_hide_the_sessions(open_session, worker_role, server_is_old, recover):  # noqa: F811
    claim()
    task = open_session()
    with database_alias("assumed", assume_role=worker_role.name):
        session = MaintenanceSession(worker_config(database="assumed"))

        recover(session)

        assert sql(session.connection, "SELECT current_user") == [(worker_role.name,)]
        session.close()
    assert not is_open(task)


@both_ways
def test_without_the_privilege_the_jobs_are_still_recovered(open_session, worker_role, server_is_old, caplog, recover):  # noqa: F811
    job_id = claim()
    task = open_session(user=worker_role.name)
    run_sql("REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
    try:
        with database_alias("restricted") as restricted:
            restricted.settings_dict["USER"] = worker_role.name
            session = MaintenanceSession(worker_config(database="restricted"))
            recover(session)
            session.close()
    finally:
        run_sql("GRANT EXECUTE ON FUNCTION pg_terminate_backend TO PUBLIC")

    assert row(job_id, "status") == ("pending",)
    assert is_open(task)
    assert "grant this role EXECUTE on pg_terminate_backend()" in caplog.text


# ---- Real workers


@pytest.mark.direct("it ends sessions")
def test_a_killed_childs_locks_are_released_although_a_fork_has_its_socket(start_worker):
    job_id = lock_and_fork.enqueue(81).id
    worker = start_worker(BACKOFF="0").wait_ready()
    wait_for_mark("forked")
    [fork_session] = run_sql("SELECT pid FROM pg_stat_activity WHERE application_name ~ '^pgqueue task .* fork$'")

    worker.signal_child(signal.SIGKILL)

    wait_for_status(job_id, "done")
    assert fork_session in run_sql("SELECT pid FROM pg_stat_activity")


@pytest.mark.linux
@pytest.mark.direct("it ends sessions")
def test_a_suspended_childs_locks_are_released(start_worker):
    job_id = lock_and_fork.enqueue(82).id
    worker = start_worker(**RECOVERING).wait_ready()
    wait_for_mark("forked")
    start_worker(**RECOVERING).wait_ready()

    worker.signal_child(signal.SIGSTOP)
    expire_until_recovered(job_id)

    wait_for_status(job_id, "done")
