"""Where each job logs in, a call of the worker's own opens the session that the task then uses."""

import psycopg
import pytest
from django.db import connection, connections
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created

from django_pgqueue.core.conf import Reuse
from django_pgqueue.execution.connections import idle_calls, logins, session_pool
from django_pgqueue.execution.current import current
from tests.support.helpers import actor, pid_of, receiving, run_sql, sql
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True)

CALL = "pg_is_in_recovery()"


@pytest.fixture
def opened(monkeypatch):
    """The connections that tasks have opened, through what seems to be a pooler."""

    def connect(**parameters):
        found.append(psycopg.Connection.connect(**parameters))
        return found[-1]

    found = []
    connection.ensure_connection()
    monkeypatch.setattr(psycopg, "connect", connect)
    monkeypatch.setattr(logins, "is_pooled", lambda connection, if_direct: True)
    monkeypatch.setattr(idle_calls, "_may_call", {})
    monkeypatch.setattr(idle_calls, "_used_aliases", {})
    return found


def examine():
    idle_calls.watch_connections()
    connection.ensure_connection()
    idle_calls.examine_setup(connections["default"], CALL)


@pytest.fixture
def run_second_job(make_slots, opened):
    def run(task, **options):
        slots = make_slots(1, max_connections=1, **options)
        for each in (examine, task):
            opened.clear()
            if error := ended(submit(slots, each)).error:
                raise error

    return run


def call():
    return idle_calls.call_in_idle_session(connections["default"], CALL, {})


def test_the_task_gets_the_session_and_django_sets_it_up_once(run_second_job, opened):
    def task():
        with receiving(connection_created, lambda **kwargs: events.append("set up")):
            events.extend([call(), call()])
            connection.ensure_connection()
        connection.connection.add_notice_handler(lambda notice: events.append(notice.message_primary))
        run_sql("DO $$ BEGIN RAISE WARNING 'noticed'; END $$")

    events = []
    run_second_job(task)

    assert events == [False, False, "set up", "noticed"]
    assert [each.closed for each in opened] == [True]


def test_a_task_outlasts_the_end_of_that_session(run_second_job, opened):
    def task():
        call()
        process_ids.append(opened[0].info.backend_pid)
        sql(administrator, "SELECT pg_terminate_backend(%s, 10000)", process_ids)
        process_ids.append(pid_of(connection))

    process_ids = []
    with actor() as administrator:
        run_second_job(task)

    assert len(set(process_ids)) == 2


@pytest.mark.parametrize("change", [{"options": "-c work_mem=77MB"}, {"password": "from a vault"}])
def test_no_session_is_opened_if_the_backend_changes_its_parameters(run_second_job, opened, monkeypatch, change):
    connect = DatabaseWrapper.get_new_connection
    monkeypatch.setattr(DatabaseWrapper, "get_new_connection", lambda self, given: connect(self, given | change))

    run_second_job(call)

    assert opened == []


def test_a_session_is_opened_with_a_token_that_changes(run_second_job, opened, monkeypatch):
    tokens, parameters = map(str, range(99)), DatabaseWrapper.get_connection_params
    monkeypatch.setattr(
        DatabaseWrapper, "get_connection_params", lambda self: parameters(self) | {"password": next(tokens)}
    )

    run_second_job(call)

    assert len(opened) == 1


@pytest.mark.parametrize(("failing_call", "result"), [(2, None), (3, None), (4, False)])
def test_a_token_that_cannot_be_fetched_leaves_the_work_to_django(run_second_job, monkeypatch, failing_call, result):
    def fetch(wrapper):
        if next(calls) == failing_call:
            raise ConnectionError
        return parameters(wrapper)

    calls, parameters, results = iter(range(1, 99)), DatabaseWrapper.get_connection_params, []
    monkeypatch.setattr(DatabaseWrapper, "get_connection_params", fetch)

    run_second_job(lambda: results.append(call()))

    assert results == [result]


def test_no_session_is_opened_without_reuse(run_second_job, opened):
    run_second_job(call, reuse=Reuse(False))

    assert opened == []


@pytest.mark.parametrize(("reuse", "is_pooled"), [(True, True), ("always", True), (True, False)])
def test_a_poolers_session_is_left_only_to_a_task_that_used_one(make_slots, opened, monkeypatch, reuse, is_pooled):
    def is_left_for(task_path, *, queries):
        def task():
            current.get().task_path = task_path
            call()
            idle_calls.watch_connections()
            idle.extend(session_pool._idle_sessions)
            if queries:
                connection.ensure_connection()

        idle = []
        assert ended(submit(slots, task)).error is None
        return bool(idle)

    monkeypatch.setattr(logins, "is_pooled", lambda connection, if_direct: is_pooled)
    slots = make_slots(1, reuse=Reuse(reuse))
    ended(submit(slots, examine))
    runs = [("orm", True), ("api", False), ("orm", True), ("api", False), ("orm", False), ("orm", False)]

    left = [is_left_for(path, queries=queries) for path, queries in runs]

    assert left == ([False, False, True, False, True, False] if reuse is True and is_pooled else [True] * 6)


def test_an_idle_session_is_not_used_if_a_receiver_sets_the_role(run_second_job):
    results = []

    with receiving(connection_created, lambda connection, **kwargs: sql(connection, "SET ROLE pg_monitor")):
        run_second_job(lambda: results.append(call()))

    assert results == [None]
