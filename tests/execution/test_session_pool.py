"""A job reuses the database session of an earlier job, and cannot tell it from a new one."""

import itertools
import os
import socket
import threading
import warnings

import psycopg
import pytest
from django.db import connection, connections
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created

from django_pgqueue.execution.connections import session_pool, sessions
from django_pgqueue.execution.connections import wrappers as task_connections
from django_pgqueue.execution.connections.wrappers import reset_connections
from tests.support.database.session_state import (
    LEFT,
    run_jobs_of_a_slot,
    state,
)
from tests.support.helpers import InThread, actor, pid_of, run_sql, sql, wait_until
from tests.support.jobs import enqueue

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.direct("asks which session it has, and a pooler gives it another for each transaction"),
]


@pytest.fixture(autouse=True)
def _pool():
    session_pool.install()
    yield
    session_pool.uninstall()


def backend():
    return pid_of(connection)


def test_consecutive_jobs_share_a_session_regardless_of_conn_max_age():
    assert connection.settings_dict["CONN_MAX_AGE"] == 0
    assert len(set(run_jobs_of_a_slot(*[backend] * 5))) == 1


def test_concurrent_jobs_have_their_own_sessions():
    def beside_another():
        return backend(), InThread(backend).result()

    [(one, other)] = run_jobs_of_a_slot(beside_another)
    assert one != other


@pytest.mark.parametrize("leave", LEFT.values(), ids=LEFT.keys())
def test_task_sees_no_state_from_the_previous_task(leave):
    first, before, _, second, after = run_jobs_of_a_slot(backend, state, leave, backend, state)

    assert after == before
    assert first == second, "the session itself is kept"


def on_other(statement="SELECT pg_backend_pid()"):
    return lambda: sql(connections["other"], statement)[0][0]


def test_djangos_session_setup_is_repeated(monkeypatch):
    monkeypatch.setitem(connections.settings["other"]["OPTIONS"], "assume_role", "pg_monitor")

    assert run_jobs_of_a_slot(*[on_other("SELECT current_user")] * 2) == ["pg_monitor"] * 2


def test_projects_session_setup_is_repeated():
    """Otherwise a schema, a limit or a setting for row security would be missing after the first job."""

    def set_limit(connection, **signal):
        sql(connection, "SET statement_timeout = '77s'")

    connection_created.connect(set_limit)
    try:
        limits = run_jobs_of_a_slot(*[lambda: sql(connection, "SHOW statement_timeout")] * 2)
    finally:
        connection_created.disconnect(set_limit)
    assert limits == [[("77s",)]] * 2


def end_session(process_id):
    with actor() as administrator:
        sql(administrator, "SELECT pg_terminate_backend(%s, 10000)", [process_id])


def test_session_terminated_by_the_server_is_not_reused():
    """The server ends it after idle_session_timeout, or when it restarts."""

    def run():
        first = backend()
        reset_connections()
        end_session(first)
        return first, backend()

    first, second = InThread(run).result()
    assert first != second


def test_task_without_queries_has_no_session():
    def silent():
        return connection.connection

    assert run_jobs_of_a_slot(backend, silent)[1] is None


def test_idle_sessions_are_closed_while_the_slot_is_busy():
    def run():
        used, unused = backend(), on_other()()
        reset_connections()
        before = backend()  # the next job, which needs only one
        session_pool.close_unused(0.0)
        wait_until(lambda: not sql(connection, "SELECT 1 FROM pg_stat_activity WHERE pid = %s", [unused]), "its end")
        return before == used == backend()

    assert InThread(run).result()


def test_old_session_is_closed(monkeypatch):
    monkeypatch.setattr(sessions, "MAX_AGE_SECONDS", 0.0)

    first, second = run_jobs_of_a_slot(backend, backend)

    assert first != second


def test_positive_conn_max_age_limits_the_age(monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 1e-9)

    first, second = run_jobs_of_a_slot(backend, backend)

    assert first != second


def test_session_is_not_reused_for_another_database():
    first, second = run_jobs_of_a_slot(backend, on_other())

    assert first != second


def test_changing_password_does_not_prevent_reuse(monkeypatch):
    """It may be a token that is fetched for each connection."""
    numbers = iter(range(10))
    parameters = DatabaseWrapper.get_connection_params
    monkeypatch.setattr(
        DatabaseWrapper, "get_connection_params", lambda self: {**parameters(self), "password": f"{next(numbers)}"}
    )

    first, second = run_jobs_of_a_slot(backend, backend)

    assert first == second
    assert next(numbers) >= 2


def test_leaked_cursor_cannot_use_the_next_jobs_session():
    kept = []

    def leave_a_cursor():
        connection.ensure_connection()
        kept.append(connection.connection.cursor())

    def use_it():
        backend()
        with pytest.raises(psycopg.OperationalError):
            kept[0].execute("SELECT 1")

    run_jobs_of_a_slot(leave_a_cursor, use_it)


def test_unfinished_copy_closes_the_session():
    def copy():
        first = backend()
        connection.connection.pgconn.exec_(b"COPY app_mark (note) FROM STDIN")
        return first

    first, second = run_jobs_of_a_slot(copy, backend)

    assert first != second


def test_session_of_an_interrupted_task_is_not_reused():
    def run():
        first = backend()
        reset_connections(reuse=False)
        return first, backend()

    first, second = InThread(run).result()
    assert first != second


def test_session_with_a_pending_cancel_is_not_reused(monkeypatch):
    """Even if the cancel is requested during the release, because the server may act on it later."""
    can_be_reset = sessions.TaskSession.can_be_reset

    def decide_now(session, max_age):
        sessions.never_reuse(connection.connection)
        return can_be_reset(session, max_age)

    monkeypatch.setattr(sessions.TaskSession, "can_be_reset", decide_now)

    first, second = run_jobs_of_a_slot(backend, backend)

    assert first != second


def test_statement_just_sent_by_an_interrupted_task_is_cancelled(libpq):
    """Otherwise the server would keep running it and holding its locks."""

    def run():
        process_id = backend()
        connection.connection.pgconn.send_query(b"SELECT pg_sleep(6000)")
        connection.connection.pgconn.flush()
        with actor() as observer:  # PostgreSQL ignores a cancel that overtakes its statement
            asleep = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND wait_event = 'PgSleep'"
            wait_until(lambda: sql(observer, asleep, [process_id]), "the statement to begin")
        reset_connections(reuse=False)
        return process_id

    interrupted = InThread(run).result()
    with actor() as observer:
        wait_until(lambda: not sql(observer, "SELECT 1 FROM pg_stat_activity WHERE pid = %s", [interrupted]), "its end")


def test_third_party_wrapper_is_new_for_each_job_but_its_session_is_reused():
    """The wrapper may remember which tenant it serves."""

    class TenantWrapper(DatabaseWrapper):
        tenant = None

    def run():
        answers = []
        for _ in range(2):
            connections["default"] = wrapper = TenantWrapper(connections["default"].settings_dict, "default")
            task_connections._clear_wrapper_cache()
            wrapper.tenant = "first"
            answers.append(backend())
            reset_connections()
            answers.append(connections["default"] is wrapper)
        return answers

    first, is_kept, second, _ = InThread(run).result()
    assert first == second
    assert not is_kept


def test_proxied_connections_are_not_reused(monkeypatch):
    """The proxy may hold state from the previous job."""

    class Traced:
        def __init__(self, connection):
            self.__dict__["_connection"] = connection

        @property
        def __class__(self):
            return type(self._connection)

        def __getattr__(self, name):
            return getattr(self._connection, name)

        def __setattr__(self, name, value):
            setattr(self._connection, name, value)

    connect = psycopg.connect
    monkeypatch.setattr(psycopg, "connect", lambda *args, **parameters: Traced(connect(*args, **parameters)))

    first, second = run_jobs_of_a_slot(backend, backend)

    assert first != second


def test_task_may_connect_through_djangos_database_module():
    """It may need one of its own, such as for LISTEN."""

    def connect():
        parameters = connection.get_connection_params()
        text = psycopg.conninfo.make_conninfo(
            **{name: parameters[name] for name in ("dbname", "user", "host", "port") if name in parameters}
        )
        with connection.Database.connect(text) as own:
            return own.execute("SELECT 1").fetchone()

    assert run_jobs_of_a_slot(connect) == [(1,)]


def test_forked_process_starts_with_an_empty_pool():
    run_jobs_of_a_slot(backend)
    assert session_pool._idle_sessions

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # this process has threads
        forked = os.fork()
    if not forked:
        os._exit(len(session_pool._idle_sessions))
    assert os.waitpid(forked, 0)[1] == 0
    assert run_jobs_of_a_slot(backend), "and this one still has them"


def test_forked_process_shares_no_session_with_later_jobs():
    """It has a copy of the task's connection, and may use or close it long after the task has returned."""
    ours, theirs = socket.socketpair()

    def fork():
        connection.ensure_connection()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            if not (forked := os.fork()):
                theirs.recv(1)
                connection.close()  # as forked processes have to
                os._exit(0)
        return forked

    def let_it_close_its_connection():
        first = backend()
        ours.send(b"x")
        assert os.waitpid(forked_at[0], 0)[1] == 0
        return first == backend()

    forked_at = []
    with ours, theirs:
        assert run_jobs_of_a_slot(lambda: forked_at.append(fork()), let_it_close_its_connection)[1]


def test_job_receives_no_notification_from_an_earlier_job():
    def listen():
        sql(connection, "LISTEN tenant")
        with actor() as other:
            sql(other, "NOTIFY tenant")
        assert sessions._can_read(connection.connection.pgconn, 30)
        return backend()

    first, second = run_jobs_of_a_slot(listen, lambda: (backend(), list(connection.connection.notifies(timeout=0))))

    assert second == (first, [])


def test_sessions_are_not_reused_after_the_control_loop_reconnects(make_driver):
    driver = make_driver()
    [before] = run_jobs_of_a_slot(backend)

    driver.end_connection()
    enqueue()
    driver.run_until(lambda: driver.claims_in_flight)

    assert run_jobs_of_a_slot(backend) != [before]


def test_varying_options_leave_only_the_newest_sessions_of_their_alias(monkeypatch, caplog):
    caplog.set_level("INFO", "django_pgqueue")

    def with_option(number):
        def job():
            monkeypatch.setitem(connections.settings["default"]["OPTIONS"], "options", f"-c app.number={number}")
            assert sql(connection, "SHOW app.number") == [(str(number),)]
            return backend()

        return job

    connection.ensure_connection()
    other, *used, other_again = run_jobs_of_a_slot(on_other(), *map(with_option, [1, 2, 3, 4, 3]), on_other())

    assert (other_again, used[4]) == (other, used[2])
    still_open = "SELECT pid FROM pg_stat_activity WHERE pid = ANY(%s)"
    wait_until(lambda: {pid for (pid,) in sql(connection, still_open, [used])} == set(used[2:]), "the others to end")
    assert caplog.text.count("'default' anew, because its connection parameters vary") == 1


@pytest.mark.parametrize(("aliases", "sessions"), [(8, 8), (12, 24)])
def test_sessions_stay_idle_for_a_few_aliases_only(aliases, sessions):
    def on(alias):
        def job():
            wrapper = connections["default"].copy(alias)
            wrapper.settings_dict["OPTIONS"]["application_name"] = alias
            [(process_id,)] = sql(wrapper, "SELECT pg_backend_pid()")
            session_pool.release(wrapper)
            return process_id

        return job

    connection.ensure_connection()

    used = run_jobs_of_a_slot(*[on(f"tenant{number}") for number in range(aliases)] * 2)

    assert len(set(used)) == sessions
    still_open = "SELECT pid FROM pg_stat_activity WHERE pid = ANY(%s)"
    wait_until(lambda: {pid for (pid,) in sql(connection, still_open, [used])} == set(used[-8:]), "the others to end")


def test_sessions_that_a_job_has_used_together_are_all_reused():
    everyone = threading.Barrier(5, timeout=60)

    def query():
        process_id = backend()
        everyone.wait()
        reset_connections()
        return process_id

    first, second = ({thread.result() for thread in [InThread(query) for _ in range(5)]} for _ in range(2))

    assert first == second


def test_a_job_gets_the_cursor_class_that_its_backend_has_just_defined(monkeypatch):
    numbers, parameters = itertools.count(), DatabaseWrapper.get_connection_params

    def with_new_class(wrapper):
        return {**parameters(wrapper), "cursor_factory": type("Cursor", (psycopg.Cursor,), {"number": next(numbers)})}

    monkeypatch.setattr(DatabaseWrapper, "get_connection_params", with_new_class)

    first, second = run_jobs_of_a_slot(*[lambda: (backend(), connection.cursor().number)] * 2)

    assert second == (first[0], first[1] + 1)


def test_a_session_is_closed_only_after_its_idle_time(clock):
    def after(seconds):
        def job():
            clock.now += seconds
            session_pool.close_unused()
            return backend()

        return job

    first, second, third = run_jobs_of_a_slot(*map(after, [0, 1, session_pool.MAX_IDLE_SECONDS + 1]))

    assert first == second != third


def test_surplus_sessions_expire_while_jobs_trickle_in(clock, request):
    request.addfinalizer(lambda: session_pool.close_unused(0.0))  # before the clock is set back

    def peak():
        return {backend(), *run_jobs_of_a_slot(backend)}

    def trickle():
        clock.now += session_pool.MAX_IDLE_SECONDS / 3
        session_pool.close_unused()
        return backend()

    opened, *used = run_jobs_of_a_slot(peak, *[trickle] * 5)

    [surplus] = opened - set(used)
    wait_until(lambda: not run_sql("SELECT 1 FROM pg_stat_activity WHERE pid = %s", [surplus]), "the session to end")


def test_two_jobs_that_find_the_same_idle_session_do_not_both_get_it(monkeypatch):
    run_jobs_of_a_slot(backend)
    found = session_pool._idle_sessions.copy()
    monkeypatch.setattr(session_pool, "_reusable_sessions", lambda request: found)

    [(one, other)] = run_jobs_of_a_slot(lambda: (backend(), InThread(backend).result()))

    assert one != other


def test_a_reused_session_has_the_projects_prepare_threshold(monkeypatch):
    connection.ensure_connection()
    monkeypatch.setitem(connections.settings["default"]["OPTIONS"], "prepare_threshold", 3)

    first, second = run_jobs_of_a_slot(*[lambda: (backend(), connection.connection.prepare_threshold)] * 2)

    assert second == (first[0], 3)


def test_a_tasks_own_connection_gets_its_keyword_arguments():
    def connect():
        with connection.Database.connect("", **connection.get_connection_params(), application_name="own") as own:
            return sql(own, "SHOW application_name")

    assert run_jobs_of_a_slot(connect) == [[("own",)]]
