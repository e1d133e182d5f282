"""With REUSE_CONNECTIONS = "persistent", a successful job leaves its connections to the job that waits for its slot."""

import threading
from contextlib import suppress
from functools import partial

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import DatabaseError, connection, connections
from django.db.backends.signals import connection_created

from django_pgqueue import Retry
from django_pgqueue.core.conf import Reuse
from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.execution.connections import idle_calls, logins, session_pool, sessions
from django_pgqueue.execution.connections.early_release import borrowing_connections
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import pid_of, receiving, run_sql, sql, wait_for_sleeper, wait_until
from tests.support.workers.slots import ended, stopped, submit

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.direct("changes the settings of a session"),
]


@pytest.fixture(autouse=True)
def database_settings(monkeypatch):
    for alias in ("default", "other"):
        monkeypatch.setitem(connections.settings[alias], "CONN_MAX_AGE", 600)
    return connections.settings["default"]


@pytest.fixture
def start(make_slots):
    def start(count=1, max_connections=None, reuse=Reuse.PERSISTENT):
        slots = make_slots(count, max_connections, reuse)
        for task in (tasks.act, tasks.act_atomically):  # The job that imports a task takes another path.
            ended(submit(slots, bool, task))
        return slots

    return start


def backlog(slots, *actions, task=tasks.act):
    """Submit a job for each action. All of them are waiting when the first starts."""
    are_waiting = threading.Event()
    submit(slots, are_waiting.wait)
    jobs = [submit(slots, action, task) for action in actions]
    are_waiting.set()
    return jobs


def results(jobs):
    return [attempted.error or attempted.outcome.result for attempted in map(ended, jobs)]


def leave_setting(alias="default"):
    sql(connections[alias], "SET work_mem = '7MB'")


def has_setting(alias="default"):
    return sql(connections[alias], "SHOW work_mem") == [("7MB",)]


def inherits_after(slots, action):
    """Return whether a job inherits the setting of one that has then called *action*."""
    *_, inherited = results(backlog(slots, lambda: (leave_setting(), action())[0], has_setting))
    return {"true": True, "false": False}[inherited]


def fail(error=ValueError):
    raise error


def catch_a_database_error():
    with suppress(DatabaseError):
        run_sql("SELECT FROM nowhere")


def leave_an_iterator():
    Mark.objects.bulk_create([Mark(), Mark()])
    next(left := Mark.objects.iterator(chunk_size=1))
    return left


# ---- what is passed on


@pytest.mark.parametrize("task", [tasks.act, tasks.act_atomically], ids=["plain", "atomic"])
def test_a_backlog_shares_one_session_that_is_set_up_once(start, task):
    slots, setups = start(), []

    with receiving(connection_created, lambda connection, **kwargs: setups.append(connection.alias)):
        found = results(backlog(slots, leave_setting, has_setting, bool, has_setting, task=task))

    assert (found[1], found[3], setups) == ("true", "true", ["default"])


def test_each_database_has_its_own_connection(start, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 0)

    found = results(
        backlog(
            start(),
            lambda: [leave_setting("default"), leave_setting("other")],
            lambda: [has_setting("default"), has_setting("other")],
        )
    )

    assert found[1].replace(" ", "") == "[false,true]"


@pytest.mark.parametrize("reuse", [Reuse.IF_RESET, Reuse.ALWAYS, Reuse.NEVER])
def test_other_values_pass_nothing_on(start, reuse):
    assert not inherits_after(start(reuse=reuse), bool)


def test_without_a_waiting_job_the_session_is_reset_at_once(start):
    slots = start()

    ended(submit(slots, lambda: (leave_setting(), run_sql("SELECT pg_advisory_lock(7)"))[0]))

    wait_until(lambda: not run_sql("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 7"), "the unlock")
    assert results([submit(slots, has_setting)]) == ["false"]


@pytest.mark.parametrize(
    "action",
    [
        fail,
        partial(fail, Retry(1)),
        catch_a_database_error,
        lambda: run_sql("BEGIN"),
        lambda: connection.set_autocommit(False),
        lambda: connection.close(),
        sessions.expire_all,
    ],
    ids=["error", "retry", "caught", "transaction", "autocommit", "closed", "failover"],
)
def test_a_job_that_does_not_end_cleanly_passes_nothing_on(start, action):
    assert not inherits_after(start(), action)


def test_an_open_server_side_cursor_is_not_passed_on(start):
    left = []

    assert not inherits_after(start(), lambda: left.append(leave_an_iterator()))


@pytest.mark.parametrize("action", [fail, lambda: connection.close()], ids=["error", "closed"])
def test_a_job_without_a_query_can_end_the_inheritance(start, action):
    assert results(backlog(start(), leave_setting, action, has_setting))[2] == "false"


def test_an_async_task_inherits_nothing(start):
    slots, may_end = start(), threading.Event()
    ended(submit(slots, sync_to_async(bool), tasks.act_async))
    submit(slots, lambda: (leave_setting(), may_end.wait()))
    jobs = [submit(slots, sync_to_async(has_setting), tasks.act_async), submit(slots, has_setting)]
    may_end.set()

    assert results(jobs) == ["false", "false"]


@pytest.mark.parametrize(("max_age", "is_inherited"), [(None, True), (600, True), (0, False), (1e-9, False)])
def test_conn_max_age_applies(start, database_settings, max_age, is_inherited):
    database_settings["CONN_MAX_AGE"] = max_age

    assert inherits_after(start(), bool) is is_inherited


def test_a_job_that_changes_the_connection_parameters_gets_another_session(start, database_settings, monkeypatch):
    def use_another_name():
        monkeypatch.setitem(database_settings["OPTIONS"], "application_name", "another")
        return run_sql("SHOW application_name")[0][0]

    assert results(backlog(start(), leave_setting, use_another_name))[1] == '"another"'


def test_the_backend_of_another_package_passes_nothing_on(start, monkeypatch):
    monkeypatch.setattr(type(connections["default"]), "__module__", "another.base")

    assert not inherits_after(start(), bool)


def test_a_worker_that_skipped_the_checks_passes_no_tenant_on(start, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("django.conf.settings.INSTALLED_APPS", ["django_rls_tenants.apps.Config"])
        slots = start()

    assert not inherits_after(slots, bool)


def test_behind_a_pooler_each_job_sets_up_the_same_connection_as_with_always(start, monkeypatch):
    monkeypatch.setattr(logins, "is_pooled", lambda connection, if_direct: True)
    slots, setups = start(), []

    with receiving(connection_created, lambda connection, **kwargs: setups.append(pid_of(connection))):
        results(backlog(slots, leave_setting, has_setting))

    assert setups == [setups[0]] * 2


# ---- the state of Django's wrapper


def observe(execute, *arguments):
    return execute(*arguments)


def install_observer(connection, **kwargs):
    if observe not in connection.execute_wrappers:
        connection.execute_wrappers.append(observe)


def query_in_a_block():
    """The block's exit removes the last item, which is the receiver's if the block has connected."""
    with connection.execute_wrapper(partial(observe)):
        run_sql("SELECT 1")


@pytest.mark.parametrize("reuse", [Reuse.IF_RESET, Reuse.PERSISTENT])
@pytest.mark.parametrize(
    "action",
    [leave_setting, query_in_a_block, lambda: (leave_setting(), connection.execute_wrappers.clear())[0]],
    ids=["query", "block", "cleared"],
)
def test_every_job_has_the_execute_wrapper_of_a_receiver(start, reuse, action):
    def count_observers():
        run_sql("SELECT 1")
        return connection.execute_wrappers.count(observe)

    slots = start(reuse=reuse)
    with receiving(connection_created, install_observer):
        found = results(backlog(slots, *[action, count_observers] * 2))

    assert found[1::2] == ["1", "1"]


def test_the_execute_wrapper_of_a_block_ends_with_it_and_the_connection_is_passed_on(start):
    def in_a_block(action):
        with connection.execute_wrapper(partial(observe)):
            return action()

    actions = [
        partial(in_a_block, leave_setting),
        partial(in_a_block, has_setting),
        lambda: connection.execute_wrappers,
    ]

    assert results(backlog(start(), *actions))[1:] == ["true", "[]"]


def test_the_log_of_queries_is_not_passed_on(start, settings):
    settings.DEBUG = True

    assert results(backlog(start(), leave_setting, lambda: len(connection.queries)))[1] == "0"


# ---- failures and limits


def test_a_session_that_has_died_since_its_last_query_fails_no_job(start):
    def terminate():
        with psycopg.connect(**connection.get_connection_params()) as other:
            other.execute("SELECT pg_terminate_backend(%s, 30000)", [pid_of(connection)])

    assert not inherits_after(start(), terminate)


def test_a_failover_before_the_first_query_gives_the_job_a_new_session(start):
    found = results(backlog(start(), leave_setting, lambda: session_pool.record_reconnect() or has_setting()))

    assert found[1] == "false"


def test_a_timeout_cancels_a_query_on_an_inherited_connection(start):
    pids = []

    def note_pid():
        pids.append(pid_of(connection))

    _, slow, last = backlog(start(), note_pid, lambda: (note_pid(), run_sql("SELECT pg_sleep(60)")), note_pid)
    wait_for_sleeper()
    slow.interrupt(TaskTimeout)

    assert isinstance(stopped(slow).error, TaskTimeout)
    assert ended(last).error is None
    assert pids[0] == pids[1] != pids[2]


def test_a_long_job_without_a_query_keeps_neither_a_connection_nor_a_lock_from_others(start):
    slots = start(2, max_connections=2)
    is_busy, may_query, may_end = threading.Event(), threading.Event(), threading.Event()

    def use_both_connections():
        may_query.wait()
        return [has_setting("default"), has_setting("other"), run_sql("SELECT pg_advisory_lock(7)")]

    other = submit(slots, use_both_connections)
    _, long = backlog(
        slots, lambda: run_sql("SELECT pg_advisory_lock(7)"), lambda: (is_busy.set(), may_end.wait(), has_setting())[2]
    )
    is_busy.wait()
    assert sum(each.is_reserved for each in session_pool._idle_sessions) == 1
    assert long.resources.permits == []
    session_pool.close_unused(0.0)  # as the child does after three seconds
    may_query.set()

    assert ended(other).error is None
    may_end.set()
    assert results([long]) == ["false"]


@pytest.mark.parametrize(("max_connections", "is_inherited"), [(1, False), (2, True)])
def test_sessions_are_reset_for_any_slot_while_the_limit_is_reached(start, max_connections, is_inherited):
    assert inherits_after(start(max_connections=max_connections), bool) is is_inherited


def test_another_slot_inherits_nothing(start):
    slots, is_busy, may_query, may_end = start(2), threading.Event(), threading.Event(), threading.Event()
    other = submit(slots, lambda: may_query.wait() and has_setting())
    _, own = backlog(slots, leave_setting, lambda: (is_busy.set(), may_end.wait(), has_setting())[2])
    is_busy.wait()

    may_query.set()
    assert results([other]) == ["false"]
    may_end.set()
    assert results([own]) == ["true"]


def test_slots_that_compete_stay_within_the_limit_and_return_their_permits(start):
    slots, open_counts = start(4, max_connections=3), []

    def work():
        run_sql("SELECT pg_sleep(0.002)")
        open_counts.append(sum(len(server.permits) for server in session_pool.limit()._servers.values()))

    assert results([submit(slots, work) for _ in range(40)]) == [None] * 40
    assert max(open_counts) <= 3 and len(session_pool._idle_sessions) <= 3
    assert not any(server.permits for server in session_pool.limit()._servers.values())


# ---- the worker's own statements


def test_the_start_of_a_celery_task_uses_the_inherited_session_and_leaves_it_to_the_task(start, monkeypatch):
    call, notices = "pg_try_advisory_lock(7)", []
    monkeypatch.setattr(idle_calls, "_may_call", {("default", call): True})
    monkeypatch.setattr(idle_calls, "_may_log_in", {"default": True})

    def first():
        leave_setting()
        connection.connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))

    def second():
        with borrowing_connections():
            assert idle_calls.call_in_idle_session(connections["default"], call, {})
        assert connection.connection is None
        run_sql("DO $$ BEGIN RAISE WARNING 'noticed'; END $$")
        return has_setting() and run_sql("SELECT pg_advisory_unlock(7)")[0][0]

    assert (results(backlog(start(), first, second))[1], notices) == ("true", ["noticed"])


def test_a_failed_start_leaves_no_unread_results_to_the_task(start, monkeypatch):
    call = "no_such_function()"
    monkeypatch.setattr(idle_calls, "_may_call", {("default", call): True})
    monkeypatch.setattr(idle_calls, "_may_log_in", {"default": True})

    def second():
        return idle_calls.call_in_idle_session(connections["default"], call, {}) is None and not has_setting()

    assert results(backlog(start(), leave_setting, second))[1] == "true"
