"""Make calls from each kind of caller, and describe whatever differs from their entries."""

import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from select import select
from typing import NamedTuple
from unittest import mock

import psycopg
from django.db import connections, transaction
from django.db.models.functions import Now

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.projects.tenant_packages import TENANT_SQL

from .entries import NEEDS_A_ROW, RECONNECT_BY_THEMSELVES
from .rows import HOUR, Rows

PATIENCE_SECONDS = 60

# The settings include search_path and the isolation level, but no custom ones.
SESSION_SQL = f"""
SELECT (SELECT json_object_agg(name, setting) FROM pg_settings WHERE setting <> reset_val),
       pg_current_xact_id_if_assigned()::text,
       {TENANT_SQL}
"""


class Caller(NamedTuple):
    """*run* calls a function as this kind of caller, and rolls back unless the caller *commits*."""

    run: Callable[[Callable[[], None], Rows], None]
    is_in_transaction: bool
    commits: bool = False
    is_task: bool = False
    loses_session: bool = False


def _in_autocommit_mode(function, rows):
    function()


def _in_transaction(function, rows):
    with transaction.atomic(rows.alias):
        function()
        transaction.set_rollback(True, rows.alias)


def _with_autocommit_off(function, rows):
    transaction.set_autocommit(False, rows.alias)
    try:
        function()
    finally:
        transaction.rollback(rows.alias)
        transaction.set_autocommit(True, rows.alias)


def _in_task(task, function, rows):
    """Make *task* the one of the job "report running", and run it in a transaction, as a ``TestCase`` does."""
    job = Job.objects.filter(pk=rows.id("report running"))
    call = {"task_path": task.module_path, "args": ["call"], "kwargs": {}, "queue_name": "caller"}

    with mock.patch.dict(tasks.ACTS, call=function), transaction.atomic(rows.alias):
        connections[rows.alias].atomic_blocks[-1]._from_testcase = True
        job.update(**call, status="pending", available_at=Now(), lease_until=None)
        results = run_jobs(queue_names=["caller"], raise_errors=True)
        transaction.set_rollback(True, rows.alias)
    assert [result.status for result in results] == ["SUCCESSFUL"]


CALLERS = {
    "autocommit": Caller(_in_autocommit_mode, is_in_transaction=False, commits=True),
    "transaction": Caller(_in_transaction, is_in_transaction=True),
    "autocommit off": Caller(_with_autocommit_off, is_in_transaction=True),
    "task": Caller(partial(_in_task, tasks.act), is_in_transaction=False, is_task=True),
    "atomic task": Caller(partial(_in_task, tasks.act_atomically), is_in_transaction=True, is_task=True),
    "lost session": Caller(_in_autocommit_mode, is_in_transaction=False, commits=True, loses_session=True),
}


# No worker is running to answer or to send heartbeats. `run` would change the logging of the whole process.
@mock.patch("django_pgqueue.models.workers._MAX_SILENCE", HOUR)
@mock.patch("django_pgqueue.db.monitoring.stacks.ANSWER_SECONDS", 0)
@mock.patch("django_pgqueue.management.subcommands.paused_tasks.ACKNOWLEDGE_SECONDS", 0)
@mock.patch("django_pgqueue.management.subcommands.run.configure_logging", mock.Mock())
def find_faults(calls, caller_name, rows, just_before=lambda: None):
    """Make each of *calls* with the original *rows*, and describe each fault. *just_before* runs before each call."""
    caller, faults = CALLERS[caller_name], []
    waiting = deque(call for call in calls if _applies(call, rows))

    def report(fault):
        faults.append(f"{caller_name}: {call} {fault}")

    def make_one(before):
        nonlocal call
        call = waiting.popleft()
        for fault in _check(call, caller, rows, before, just_before):
            report(fault)

    def make_many():
        """Starting a job takes longer than most calls, so a task continues until one of them has a fault."""
        before, saved, known = rows.read(), rows.save(), len(faults)
        while waiting and len(faults) == known:
            make_one(before)
            rows.restore(saved)

    original, saved = rows.read(), rows.save()
    while waiting:
        call, count = waiting[0], len(waiting)
        try:
            caller.run(make_many if caller.is_task else partial(make_one, original), rows)
        except Exception as error:
            if len(waiting) == count:
                raise
            report(f"broke its caller with {_describe(error)}")
        if (now := rows.read()) != original:
            if caller.is_task or not (caller.commits or call.commits_at_once):
                report(f"committed {sorted(rows.changes(original, now))}")
            rows.restore(saved)
    return faults


def _applies(call, rows):
    return rows.exist or call.on_sqlite is not NEEDS_A_ROW


def _check(call, caller, rows, rows_before, just_before):
    just_before()  # The caller's last rollback may have undone its effect.
    mark = Mark.objects.using(rows.alias).create() if caller.is_in_transaction else None
    state_before = _state(rows.alias)

    just_before()
    outcome = _after_lost_session(call, rows) if caller.loses_session else _outcome(call, rows)

    returns, changes = _expected(call, caller, rows)
    if returns != outcome:
        yield f"gave {_describe(outcome)} instead of {returns}"
    state = _state(rows.alias)
    for name in state | state_before:
        may_differ = name == "connection" and (call.reconnects or caller.loses_session)
        if state.get(name) != state_before.get(name) and not may_differ:
            yield f"changed {name} from {state_before.get(name)!r} to {state.get(name)!r}"
    if mark and not Mark.objects.using(rows.alias).filter(pk=mark.pk).exists():
        yield "lost the caller's earlier write"
    yield from _wrong_rows(changes, rows.changes(rows_before, rows.read()))


def _outcome(call, rows):
    try:
        return call.run(rows)
    except (Exception, SystemExit) as error:
        return error


def _after_lost_session(call, rows):
    """End the session, as a restart of the server does. The call may fail once, and is then repeated."""
    connection = connections[rows.alias]
    with psycopg.connect(**connection.get_connection_params()) as other:
        other.execute("SELECT pg_terminate_backend(%s)", [connection.connection.info.backend_pid])
    select([connection.connection.fileno()], [], [], PATIENCE_SECONDS)  # The server says why it ends the session.

    if call.returns != (outcome := _outcome(call, rows)):
        if call.name not in RECONNECT_BY_THEMSELVES:
            _close_if_unusable(connection)
        outcome = _outcome(call, rows)
    _close_if_unusable(connection)  # The call may not have used it.
    return outcome


def _close_if_unusable(connection):
    """As ``close_old_connections()`` does after a request."""
    if connection.connection is not None and not connection.is_usable():
        connection.close()


def _describe(outcome):
    if not isinstance(outcome, BaseException):
        return repr(outcome)
    frames = [
        each for each in traceback.extract_tb(outcome.__traceback__) if "django_pgqueue" in Path(each.filename).parts
    ]
    return f"{outcome!r:.200}" + "".join(f" < {Path(each.filename).name}:{each.lineno}" for each in frames[:-4:-1])


def _expected(call, caller, rows):
    # A call that reconnects would end the transaction of the test that runs the task.
    if call.refuses and (caller.is_in_transaction or (call.reconnects and caller.is_task)) and rows.exist:
        return call.refuses, {}
    if not rows.exist:
        return call.on_sqlite, {}
    return call.returns, {} if call.is_skipped_by_run_jobs and caller.is_task else call.changes


def _state(alias):
    """Return the transaction and the settings with which the caller's next query runs."""
    connection = connections[alias]
    names = ("connection", "autocommit", "in_atomic_block", "needs_rollback")
    state = {name: getattr(connection, name) for name in names} | {"savepoints": [*connection.savepoint_ids]}
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute(SESSION_SQL)
            settings, transaction_id, state["tenant"] = cursor.fetchone()
        state |= {**settings, "transaction": transaction_id, "status": connection.connection.info.transaction_status}
    return state


def _wrong_rows(expected, changed):
    if expected.keys() != changed.keys():
        yield f"changed {sorted(changed)} instead of {sorted(expected)}"
        return
    for name, row in changed.items():
        values = row and {column: row[column] for column in expected[name] or ()}
        if expected[name] != values:
            yield f"left {name} with {values} instead of {expected[name]}"
