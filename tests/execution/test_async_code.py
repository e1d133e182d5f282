"""Exception groups, decorators and shared clients mean in a job what they mean elsewhere."""

import asyncio
import weakref

import pytest
from asgiref.sync import async_to_sync

from django_pgqueue import Cancel, Fail, Retry, Snooze
from django_pgqueue.core.errors import clear_frames
from django_pgqueue.core.outcomes import Cancelled, Failed, Retried, Snoozed, outcome_for_error
from django_pgqueue.core.task_options import TaskOptions
from django_pgqueue.testing import arun_jobs, run_jobs
from tests.support.app import tasks
from tests.support.helpers import claim_one, enqueue

pytestmark = pytest.mark.django_db

OPTIONS = TaskOptions(cancel_on=(KeyError,), fail_on=(ValueError,))


def outcome_of(members, options=OPTIONS):
    enqueue()
    return outcome_for_error(claim_one(), ExceptionGroup("tasks", members), None, 0, lambda: None, options)


@pytest.mark.parametrize(
    ("members", "kind"),
    [
        ([Cancel(), KeyError()], Cancelled),
        ([ExceptionGroup("inner", [ValueError()])], Failed),
        ([Cancel(), Snooze(1)], Snoozed),
        ([Snooze(1), Retry()], Retried),
        ([Retry(), Fail()], Failed),
        ([Fail(), OSError()], Retried),
    ],
)
def test_the_most_serious_member_of_a_group_decides(members, kind):
    assert type(outcome_of(members)) is type(outcome_of(members[::-1])) is kind


def test_a_real_error_is_recorded_among_any_number_of_decisions():
    record = outcome_of([*(Cancel("gone") for _ in range(20)), OSError("disk")]).error

    assert record.summary == "OSError: disk"
    assert "OSError: disk" in record.traceback and "gone" in record.traceback


def test_a_task_may_list_the_group_itself():
    assert isinstance(outcome_of([OSError()], TaskOptions(fail_on=(ExceptionGroup,))), Failed)


def test_clearing_frames_frees_the_variables_of_members_and_closes_no_generator():
    alive = weakref.WeakSet()

    def fail():
        alive.add(value := asyncio.Event())
        raise OSError(bool(value), len(locals()))

    def catch():
        try:
            fail()
        except OSError as error:
            yield error
        yield "still running"

    clear_frames(ExceptionGroup("tasks", [next(generator := catch())]))

    assert not alive and next(generator) == "still running"


def test_a_coroutine_that_was_not_awaited_is_explained():
    tasks.ACTS["decorated"] = lambda: asyncio.sleep(0)
    tasks.act.enqueue("decorated")

    [result] = run_jobs()

    assert result.status == "FAILED" and "sleep() without awaiting it" in result.errors[0].traceback


def test_the_jobs_of_all_tests_share_a_loop_except_in_an_async_test_without_isolation():
    loops = []

    async def note_loop():
        loops.append(asyncio.get_running_loop())

    async def async_test():
        for isolate in (True, False):
            await tasks.act_async.aenqueue("note")
            await arun_jobs(isolate=isolate)
        return asyncio.get_running_loop()

    tasks.ACTS["note"] = note_loop
    own = async_to_sync(async_test)()
    for isolate in (True, False):
        tasks.act_async.enqueue("note")
        run_jobs(isolate=isolate)

    assert loops == [loops[0], own, loops[0], loops[0]] and loops[0].is_running()
