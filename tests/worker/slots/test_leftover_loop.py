"""A task leaves an event loop running in its thread, as Playwright does without ``stop()``."""

import asyncio
from contextlib import closing
from functools import partial

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import SynchronousOnlyOperation

from django_pgqueue import registry
from django_pgqueue.models import Job
from tests.support.app import tasks
from tests.support.app.process_tasks import leave_loop_running, query_and_report_pid
from tests.support.helpers import PATIENCE_SECONDS, wait_until
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True)

CAUSE = "has left an event loop running"


def query():
    return Job.objects.count()


def query_with_own_error():
    try:
        query()
    except SynchronousOnlyOperation as error:
        raise ValueError from ExceptionGroup("queries", [error])


def use_asyncio_run():
    with closing(asyncio.sleep(0)) as coroutine:
        asyncio.run(coroutine)


def use_new_loop():
    with closing(asyncio.new_event_loop()) as loop, closing(asyncio.sleep(0)) as coroutine:
        loop.run_until_complete(coroutine)


def use_async_to_sync():
    async_to_sync(asyncio.sleep)(0)


async def misuse_orm():
    await sync_to_async(int)()
    query()


@pytest.mark.parametrize("action", [query, query_with_own_error, use_asyncio_run, use_new_loop, use_async_to_sync])
def test_only_one_job_fails(make_slots, caplog, action):
    slots = make_slots(1)

    jobs = [submit(slots, each) for each in (leave_loop_running.func, action, action, action)]

    assert [ended(job).error is None for job in jobs] == [True, False, True, True]
    assert slots.is_suspect and caplog.text.count(CAUSE) == 1


def test_the_first_job_of_a_task_is_noticed_too(make_slots):
    slots = make_slots(1)
    ended(submit(slots, leave_loop_running.func))
    registry._found.clear()

    assert [ended(submit(slots, query)).error is None for _ in range(2)] == [False, True]


@pytest.mark.parametrize("task", [tasks.act_async, tasks.act_sharing], ids=["own", "shared"])
@pytest.mark.parametrize("wrap", [sync_to_async, lambda call: partial(asyncio.to_thread, call)], ids=["sync", "any"])
def test_the_threads_of_async_tasks_are_replaced(make_slots, either_driver, task, wrap):
    slots = make_slots(1)

    harmed = ended(submit(slots, wrap(lambda: (leave_loop_running.func(), query())), task))

    assert isinstance(harmed.error, SynchronousOnlyOperation) and slots.is_suspect
    assert ended(submit(slots, wrap(query), task)).error is None


def test_a_loop_that_harms_no_job_is_kept(make_slots, either_driver):
    slots = make_slots(1)
    ended(submit(slots, leave_loop_running.func))

    assert isinstance(ended(submit(slots, lambda: 1 / 0)).error, ZeroDivisionError)
    assert ended(submit(slots, lambda: bool(asyncio.get_running_loop()))).error is None
    assert isinstance(ended(submit(slots, misuse_orm, tasks.act_async)).error, SynchronousOnlyOperation)
    assert not slots.is_suspect


def test_a_query_in_a_loop_that_has_ended_replaces_nothing(make_slots):
    def query_while_browsing():
        leave_loop_running.func()
        try:
            query()
        finally:
            asyncio._set_running_loop(None)

    slots = make_slots(1)

    for action in (query_while_browsing, lambda: asyncio.run(misuse_orm())):
        assert isinstance(ended(submit(slots, action)).error, SynchronousOnlyOperation)
    assert not slots.is_suspect


@pytest.mark.parametrize("concurrency", ["1", "4"])
def test_a_worker_replaces_the_child_each_time(start_worker, concurrency):
    def run(task):
        return task.enqueue().wait(PATIENCE_SECONDS).return_value

    worker = start_worker("--concurrency", concurrency)

    for _ in range(2):
        pid = run(leave_loop_running)
        wait_until(lambda pid=pid: run(query_and_report_pid) != pid, "another child")

    assert not Job.objects.exclude(status="done") and CAUSE in worker.log
