"""While a synchronous standby or the disk stalls, workers leave no further sessions, and everything names the cause."""

import os
import signal
import threading
from contextlib import closing, contextmanager

import psycopg
import pytest
from django.db import connection

from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.client.reconnect import HangingCommits
from django_pgqueue.db.monitoring import commits
from django_pgqueue.models import Job
from django_pgqueue.monitoring import doctor, health
from django_pgqueue.problems.commits import hanging_commits
from django_pgqueue.problems.workers import WORKERS_PAGE
from tests.support.app.tasks import nothing
from tests.support.database.roles import worker_role  # noqa: F401
from tests.support.features.monitoring import make_due_since, register_fake_worker
from tests.support.helpers import InThread, database_alias, run_sql, sql, wait_until
from tests.support.jobs import enqueue
from tests.support.servers.postgres import servers
from tests.support.workers.processes import OFTEN

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.system,
    pytest.mark.usefixtures("in_english"),
    pytest.mark.skipif("DATABASE_URL" in os.environ, reason="reconfigures the whole server"),
]

WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
SYNCHRONOUS = {"options": "-c synchronous_commit=on"}


@contextmanager
def absent_standby():
    """The suite's own sessions commit asynchronously, so only those that ask for it wait."""
    run_sql("SET synchronous_commit = off")
    run_sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
    run_sql("SELECT pg_reload_conf()")
    try:
        wait_until(lambda: run_sql("SHOW synchronous_standby_names") == [("absent",)])
        run_sql("CHECKPOINT")  # The checkpointer tells the other processes that there is a standby to wait for.
        yield
    finally:
        run_sql("ALTER SYSTEM RESET synchronous_standby_names")
        run_sql("SELECT pg_reload_conf()")
        wait_until(lambda: run_sql("SHOW synchronous_standby_names") == [("",)] and run_sql(WAITING) == [(0,)])


@contextmanager
def hanging_commit(name, **changes):
    parameters = {**connection.get_connection_params(), **SYNCHRONOUS, "application_name": name, **changes}
    has_hung = threading.Event()

    def keep_committing():  # The checkpointer may be the last to hear of the standby, so a commit can still succeed.
        while not has_hung.is_set():
            waiting.execute("CREATE TABLE written (); DROP TABLE written")

    with closing(psycopg.connect(**parameters, autocommit=True)) as waiting:
        is_waiting = f"{WAITING} AND pid = {waiting.info.backend_pid}"
        with absent_standby():
            commit = InThread(keep_committing)
            try:
                wait_until(lambda: run_sql(is_waiting) == [(1,)], "the commit to hang")
            finally:
                has_hung.set()
            yield
        commit.result()


def is_refused(writes=True, **options):
    with database_alias("worker", **options), closing(Session("worker", "pgqueue test", writes=writes)) as session:
        try:
            return session.connection.closed
        except HangingCommits as error:
            return "'absent'" in str(error)


def test_a_worker_opens_no_session_that_would_hang_too(monkeypatch, worker_role):  # noqa: F811
    with hanging_commit("pgqueue child 1 abc"):
        assert not is_refused(**SYNCHRONOUS), "a brief wait is normal"
        monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)

        assert is_refused(**SYNCHRONOUS)
        assert is_refused(**SYNCHRONOUS, assume_role=worker_role.name)
        assert not is_refused(**SYNCHRONOUS, writes=False)
        assert not any(is_refused(options=f"-c synchronous_commit={level}") for level in ("local", "off"))
    assert not is_refused(**SYNCHRONOUS)


@pytest.mark.parametrize(
    ("change", "undo"),
    [
        ("SELECT pg_reload_conf()", "SELECT"),
        ("ALTER ROLE CURRENT_USER SET synchronous_commit = off", "ALTER ROLE CURRENT_USER RESET synchronous_commit"),
    ],
)
def test_a_commit_from_before_a_change_of_settings_keeps_no_worker_out(monkeypatch, change, undo):
    monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)
    with hanging_commit("pgqueue child 1 abc"):
        assert is_refused(**SYNCHRONOUS)

        run_sql(change)
        try:
            wait_until(lambda: not is_refused(**SYNCHRONOUS), "the worker to be let in")
        finally:
            run_sql(undo)


def test_an_earlier_change_of_settings_hides_no_commit(monkeypatch, worker_role):  # noqa: F811
    monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)
    run_sql(f"ALTER ROLE {worker_role.name} SET synchronous_commit = on")

    with hanging_commit("pgqueue child 1 abc"):
        assert is_refused(**SYNCHRONOUS)


@pytest.mark.parametrize(
    ("name", "changes"),
    [("shop", {}), ("pgqueue worker", {}), ("pgqueue task 1bc", {}), ("pgqueue child 1 abc", {"dbname": "postgres"})],
)
def test_the_commits_of_others_do_not_stop_a_worker(monkeypatch, name, changes):
    monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)

    with hanging_commit(name, **changes):
        assert not is_refused(**SYNCHRONOUS)


@pytest.mark.parametrize(
    ("has_jobs", "worker"),
    [
        (False, None),
        (True, None),
        (True, {"named": ["other"]}),
        (True, {"seconds_since_seen": 65}),
        (True, {"seconds_since_loop": 99}),
    ],
    ids=str,
)
def test_doctor_and_the_health_check_name_the_standby_instead_of_advising_a_worker(monkeypatch, has_jobs, worker):
    monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)
    if has_jobs:
        make_due_since(enqueue(), seconds=600)
    if worker:
        register_fake_worker(**worker)

    with hanging_commit("pgqueue maintenance 1"):
        monkeypatch.setitem(connection.settings_dict["OPTIONS"], "options", SYNCHRONOUS["options"])
        run_sql("SET synchronous_commit = on")
        errors = [each for each in doctor.examine("default") if each.severity == "error" or each.link == WORKERS_PAGE]
        [check] = health.run_checks(health.Scope.for_backend(nothing.get_backend()))

    assert [problem.kind for problem in errors] == ["standby"]
    assert "for a synchronous standby ('absent'), so no jobs start." in errors[0].text
    assert not check.ok
    assert "Restore the standby" in check.message


@pytest.mark.slow
def test_a_worker_waits_for_the_standby_without_filling_the_server(start_worker):
    worker = start_worker(**OFTEN, PGOPTIONS=SYNCHRONOUS["options"]).wait_ready()

    with absent_standby():
        nothing.using(max_attempts=1).enqueue_many([[]] * 20)
        worker.wait_for_log(r"WARNING .* The database is not available .*synchronous_standby_names is 'absent'")
        worker.wait_for_log(r"unable to claim or finalize jobs for .*synchronous_standby_names is 'absent'")
        [(waiting,)] = run_sql(WAITING)

    assert waiting <= 3  # for maintenance, claims and declaring schedules
    wait_until(lambda: Job.objects.filter(status="done").count() == 20, "the jobs")
    assert worker.log.count("The database is not available") == 2


# ---- A disk that stalls

# Older versions report no wait event for that sleep.
IN_DELAY = """
SELECT 1 FROM pg_stat_activity
 WHERE pid = %s AND state = 'active' AND backend_xid IS NOT NULL AND COALESCE(wait_event, 'CommitDelay') = 'CommitDelay'
"""
WAITS_FOR_FLUSH = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND wait_event = 'WALWrite'"


@contextmanager
def stalled_disk(server):
    """
    Leave a worker's commit waiting for its flush, while reads work.

    With ``commit_delay``, a session sleeps while it holds the lock that every flush needs. It is suspended there.
    """
    with (
        psycopg.connect(server.url, autocommit=True) as flusher,
        psycopg.connect(server.url, autocommit=True) as reader,
        psycopg.connect(server.url, autocommit=True, application_name="pgqueue child 1 abc") as child,
    ):
        flusher.execute("CREATE TABLE written (); SET commit_delay = 100000; SET commit_siblings = 0")
        pid, is_over = flusher.info.backend_pid, threading.Event()

        def keep_writing(session):
            while not is_over.is_set():
                session.execute("INSERT INTO written DEFAULT VALUES")

        def suspend_in_delay():
            os.kill(pid, signal.SIGSTOP)
            if sql(reader, IN_DELAY, [pid]):
                return True
            os.kill(pid, signal.SIGCONT)
            return False

        writers = [InThread(lambda: keep_writing(flusher))]
        try:
            wait_until(suspend_in_delay, "the flush")
            writers.append(InThread(lambda: keep_writing(child)))
            wait_until(lambda: sql(reader, WAITS_FOR_FLUSH, [child.info.backend_pid]), "the commit to hang")
            yield
        finally:
            is_over.set()
            os.kill(pid, signal.SIGCONT)
            for each in writers:
                each.result()


@pytest.mark.parametrize("level", ["on", "local"])
def test_a_stalled_disk_keeps_workers_out_and_is_named(monkeypatch, level):
    with (
        servers(1, fsync="on", synchronous_commit=level) as [server],
        database_alias("worker", host=str(server.sockets)) as wrapper,
        closing(Session("worker", "pgqueue test")) as session,
        closing(Session("worker", "pgqueue health 1", writes=False)) as monitor,
    ):
        wrapper.settings_dict["NAME"] = "postgres"
        with stalled_disk(server):
            assert not session.connection.closed, "a brief wait is normal"
            session.close()
            monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)

            with pytest.raises(HangingCommits, match="waiting for the server's disk"), session.transaction():
                pass
            with monitor.transaction() as reading:
                problem = hanging_commits(reading)

        assert not session.connection.closed
    assert (problem.kind, problem.severity) == ("stalled_disk", "error")
    assert "for the database server's disk, so no jobs start." in problem.text
