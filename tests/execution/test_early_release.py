"""Async tasks with ``release_connections`` share a few connections while they wait."""

import asyncio
import threading

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_started

from django_pgqueue import once, task
from django_pgqueue.core.conf import Reuse
from django_pgqueue.core.outcomes import Succeeded
from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.execution.connections import session_pool
from django_pgqueue.models import Job
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import read_gather_and_write
from tests.support.helpers import pid_of, receiving, run_sql, second_connection, sql, wait_for_waiter, wait_until
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

query = sync_to_async(run_sql)
is_connected = sync_to_async(lambda alias="default": connections[alias].connection is not None)


@pytest.fixture(params=[tasks.act_releasing, tasks.act_sharing], ids=["releasing", "sharing"])
def releasing(request):
    return request.param


def run(slots, action, chosen):
    attempted = ended(submit(slots, action, chosen))
    assert (type(attempted.outcome), attempted.error) == (Succeeded, None)
    return attempted.outcome.result


@pytest.mark.system
@pytest.mark.parametrize("reuses", [True, False])
def test_more_tasks_wait_than_there_are_connections(make_slots, releasing, reuses):
    slots, everyone = make_slots(12, max_connections=2, reuse=Reuse(reuses)), asyncio.Barrier(12)

    async def work():
        await Mark.objects.aexists()
        await everyone.wait()
        await Mark.objects.acreate(note="written")

    jobs = [submit(slots, work, releasing) for _ in range(12)]

    assert [type(ended(job).outcome) for job in jobs] == [Succeeded] * 12
    assert Mark.objects.count() == 12


@pytest.mark.parametrize(("chosen", "seen"), [(tasks.act_releasing, '["", 0]'), (tasks.act_async, '["acme", 1]')])
def test_session_state_ends_with_the_call_only_with_the_option(make_slots, chosen, seen):
    async def work():
        await query("SELECT set_config('app.tenant', 'acme', false), pg_advisory_lock(7)")
        locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
        return (await query(f"SELECT current_setting('app.tenant', true), ({locks})"))[0]

    assert run(make_slots(1), work, chosen).replace(" ", "") == seen.replace(" ", "")


def test_every_alias_is_released(make_slots, releasing):
    async def work():
        await sync_to_async(lambda: [pid_of(connections[alias]) for alias in ("default", "other")])()
        assert (await is_connected("default"), await is_connected("other")) == (False, False)

    run(make_slots(1), work, releasing)


@pytest.mark.parametrize("kind", ["atomic", "autocommit", "sql"])
def test_connection_is_kept_until_its_transaction_ends(make_slots, releasing, kind):
    block = transaction.atomic()

    def commit_and_resume_autocommit():
        transaction.commit()
        transaction.set_autocommit(True)

    begin, commit = {
        "atomic": (block.__enter__, lambda: block.__exit__(None, None, None)),
        "autocommit": (lambda: transaction.set_autocommit(False), commit_and_resume_autocommit),
        "sql": (lambda: run_sql("BEGIN"), lambda: run_sql("COMMIT")),
    }[kind]

    async def work():
        await sync_to_async(begin)()
        assert await query("SELECT pg_current_xact_id()") == await query("SELECT pg_current_xact_id()")
        await Mark.objects.acreate(note="written")
        await sync_to_async(commit)()
        assert not await is_connected()

    run(make_slots(1), work, releasing)
    assert Mark.objects.count() == 1


@pytest.mark.parametrize("is_client_side", [False, True])
def test_connection_is_kept_until_an_iteration_ends(make_slots, releasing, monkeypatch, is_client_side):
    monkeypatch.setitem(connections.settings["default"], "DISABLE_SERVER_SIDE_CURSORS", is_client_side)
    Mark.objects.bulk_create(Mark(note="old") for _ in range(5))

    async def work():
        async for mark in Mark.objects.aiterator(chunk_size=2):
            await Mark.objects.filter(pk=mark.pk).aupdate(note="new")
        assert not await is_connected()

    run(make_slots(1), work, releasing)
    assert Mark.objects.filter(note="new").count() == 5


def test_connection_that_was_opened_before_the_task_keeps_its_state(make_slots, releasing):
    def choose_tenant(**kwargs):
        run_sql("SET app.tenant = 'acme'")

    async def work():
        return [await query("SHOW app.tenant") for _ in range(2)] == [[("acme",)]] * 2

    with receiving(task_started, choose_tenant):
        assert run(make_slots(1), work, releasing) == "true"


def test_session_setup_is_repeated_and_the_projects_execute_wrapper_stays(make_slots, releasing):
    def wrap(execute, *args):
        return execute(*args)

    def set_up(connection, **kwargs):
        sql(connection, "SET app.tenant = 'acme'")
        if wrap not in connection.execute_wrappers:
            connection.execute_wrappers.append(wrap)

    async def work():
        assert [await query("SHOW app.tenant") for _ in range(2)] == [[("acme",)]] * 2

    slots = make_slots(1)
    with receiving(connection_created, set_up):
        run(slots, work, releasing)

    assert run(slots, lambda: connection.execute_wrappers == [wrap], tasks.act) == "true"


def test_task_can_record_effects_and_enqueue_with_one_connection(make_slots, releasing):
    async def work():
        for _ in range(2):
            await sync_to_async(once)("charge", lambda: Mark.objects.create(note="charged").pk)
        await tasks.act.aenqueue("next")

    run(make_slots(1, max_connections=1), work, releasing)
    assert (Mark.objects.count(), Job.objects.filter(status="pending").count()) == (1, 1)


def test_interruption_cancels_a_later_statement_of_the_task(make_slots, releasing):
    async def work():
        await Mark.objects.aexists()
        await query("SELECT pg_advisory_lock(8)")

    with second_connection() as holder:
        sql(holder, "SET lock_timeout = 0; SELECT pg_advisory_lock(8)")
        job = submit(make_slots(1), work, releasing)
        wait_for_waiter(pid_of(holder))
        job.interrupt(TaskTimeout)

        assert isinstance(ended(job).error, TaskTimeout)


def test_interruption_does_not_reach_the_task_that_took_over_the_session(make_slots, releasing):
    slots, has_read = make_slots(2, max_connections=1), threading.Event()

    async def wait():
        await Mark.objects.aexists()
        has_read.set()
        await asyncio.Event().wait()

    waiting = submit(slots, wait, releasing)
    wait_until(has_read.is_set)
    with second_connection() as holder:
        sql(holder, "SELECT pg_advisory_lock(9)")
        other = submit(slots, lambda: run_sql("SET lock_timeout = 0; SELECT pg_advisory_lock(9)") and None)
        wait_for_waiter(pid_of(holder))
        waiting.interrupt(TaskTimeout)
        assert isinstance(ended(waiting).error, TaskTimeout)

    assert type(ended(other).outcome) is Succeeded


def test_task_goes_on_if_its_connection_cannot_be_released(make_slots, releasing, monkeypatch):
    async def work():
        with monkeypatch.context() as patch:
            patch.setattr(session_pool, "release", lambda wrapper: 1 / 0)
            await Mark.objects.acreate(note="first")
            await Mark.objects.acreate(note="second")

    run(make_slots(1), work, releasing)
    assert Mark.objects.count() == 2


def test_option_is_refused_for_a_sync_task():
    with pytest.raises(InvalidTask, match="only an async task can use release_connections"):
        task(release_connections=True)(tasks.act.func)


def test_option_accepts_only_booleans():
    assert task(release_connections="yes")(tasks.act_async.func).release_connections is True
    with pytest.raises(InvalidTask, match="release_connections must be True or False"):
        task(release_connections=1)(tasks.act_async.func)


@pytest.mark.parametrize("count", [50, pytest.param(1_000, marks=pytest.mark.slow)])
def test_worker_runs_all_tasks_at_once_on_few_connections(start_worker, count):
    read_gather_and_write.enqueue_many([[count]] * count)
    start_worker("--concurrency", str(count), "--max-connections", "4")

    wait_until(lambda: Job.objects.filter(status="done", attempts=1).count() == count)
    # The server lists a closed session until it has exited, which may be after its replacement has connected.
    assert 1 <= max(map(int, Mark.objects.values_list("made_by", flat=True))) <= 2 * 4
