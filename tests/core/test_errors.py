"""Any exception from a task is recorded under its own name, with a traceback that starts at the task."""

import asyncio
import re
import weakref
from http import HTTPStatus
from types import SimpleNamespace

import pytest

from django_pgqueue import once
from django_pgqueue.core.errors import clear_frames
from django_pgqueue.core.outcomes import ErrorRecord, Retried
from django_pgqueue.worker.slots.interruption import SyncTaskCall
from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import tasks
from tests.support.features.errors import ERRORS, caused_by
from tests.support.helpers import claim_one, wait_until

pytestmark = pytest.mark.django_db(transaction=True)


def run_in_slot(slots, task):
    task.enqueue("raise")
    row = claim_one()
    job = InFlightJob(row, row.claim, (), slots.claim_table.add(row.claim), lease_expires_at=float("inf"))
    slots.submit([job])
    wait_until(lambda: job.attempted, "the job to end")
    return job.attempted.outcome


def raise_error(error):
    raise error


async def raise_error_async(error):
    raise error


def assert_recorded(outcome, error, function):
    """Assert that the traceback starts in test code and names the error."""
    assert type(outcome) is Retried
    [first, *_] = re.findall(r'File "(.*)", line', outcome.error.traceback)
    assert first in (tasks.__file__, __file__)  # Python wraps a coroutine's StopIteration in RuntimeError
    assert f"in {function}" in outcome.error.traceback
    assert vars(type)["__qualname__"].__get__(type(error))[:100] in outcome.error.traceback


@pytest.mark.parametrize("name", ERRORS)
def test_sync_task_exception_is_recorded(name, make_slots):
    tasks.ACTS["raise"] = lambda: raise_error(ERRORS[name]())

    outcome = run_in_slot(make_slots(1), tasks.act)

    assert_recorded(outcome, ERRORS[name](), "raise_error")


@pytest.mark.system
@pytest.mark.parametrize("name", ERRORS)
def test_async_task_exception_is_recorded(name, make_slots):
    tasks.ACTS["raise"] = lambda: raise_error_async(ERRORS[name]())

    outcome = run_in_slot(make_slots(1), tasks.act_async)

    assert_recorded(outcome, ERRORS[name](), "raise_error_async")


def test_wrapper_frames_are_removed_from_causes():
    try:
        SyncTaskCall().run(lambda: 1 / 0)
    except ZeroDivisionError as cause:
        cause.__traceback__ = cause.__traceback__.tb_next  # drop this function's frame
        error = caused_by(cause)

    assert re.findall(r'File "(.*)", line', ErrorRecord.of(error).traceback) == [__file__]


def test_our_frames_are_omitted_wherever_they_are():
    with pytest.raises(ValueError, match="no") as raised:
        once("charge", raise_error, ValueError("no"))
    try:
        raise ExceptionGroup("several", [raised.value]) from raised.value
    except ExceptionGroup as group:
        text = ErrorRecord.of(group).traceback

    assert set(re.findall(r'File "(.*)", line', text)) == {__file__}
    assert "in raise_error" in text


def test_http_statuses_are_separate_causes():
    def fingerprint(**attributes):
        error = OSError()
        vars(error).update(attributes)
        return ErrorRecord.of(caused_by(error)).fingerprint

    plain = fingerprint()

    assert fingerprint(response=SimpleNamespace(status_code=401)) == f"{plain}-401"
    assert fingerprint(status=HTTPStatus.SERVICE_UNAVAILABLE) == fingerprint(code=503) == f"{plain}-503"
    assert fingerprint(code=7, status="503", response=None) == plain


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
