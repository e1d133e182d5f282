"""A soft timeout raises an exception that the task can recover from."""

import random
import time
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.db.backends.signals import connection_created

from django_pgqueue.core.outcomes import Retried, Succeeded
from django_pgqueue.execution import soft_timeouts
from django_pgqueue.execution.current import current
from django_pgqueue.execution.soft_timeouts import call_with_soft_timeout
from django_pgqueue.models import Job
from django_pgqueue.worker.slots.stopping.interrupter import Interrupter
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.database.slow_queries import SLOW_QUERIES
from tests.support.helpers import job_trigger, wait_for_sleeper, wait_until
from tests.support.workers.processes import barrier
from tests.support.workers.slots import ended, spin, submit

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


class TooSlowError(Exception):
    pass


@pytest.fixture
def slots(make_slots):
    slots = make_slots(1, on_deadline=lambda at: interrupter.wake(at))
    interrupter = Interrupter(slots.running)
    interrupter.start()
    yield slots
    interrupter.stop()


def catching(function, seconds=0.01):
    def catch():
        try:
            return function()
        except TooSlowError:
            return Mark.objects.create(note="cleaned up").note

    return lambda: call_with_soft_timeout(catch, seconds, TooSlowError)


def test_the_task_catches_the_exception_and_its_process_becomes_suspect(slots):
    job = submit(slots, catching(spin, timedelta(milliseconds=50)))

    assert ended(job).outcome == Succeeded(job.claim, '"cleaned up"')
    assert slots.is_suspect


def test_an_uncaught_exception_is_an_ordinary_failure(slots):
    outcome = ended(submit(slots, lambda: call_with_soft_timeout(spin, 0.01, TooSlowError))).outcome

    assert (type(outcome), outcome.attempt_outcome) == (Retried, "error")
    assert outcome.error.class_path.endswith("TooSlowError")


def expire_while_waiting(slots, job, event="PgSleep"):
    wait_for_sleeper(event)
    soft_timeout = job.soft_timeout
    soft_timeout.at = 0.0
    slots.runner.options.on_deadline(0.0)
    return soft_timeout


@pytest.mark.parametrize("slow", SLOW_QUERIES.values(), ids=SLOW_QUERIES.keys())
def test_a_running_query_raises_the_exception_and_leaves_the_connection_usable(slots, slow, libpq):
    def query():
        with transaction.atomic():
            sessions.append(connection.connection)
            Mark.objects.create(note="rolled back")
            slow()

    sessions = []
    job = submit(slots, lambda: [catching(query, 600)(), connection.connection is sessions[0]])
    expire_while_waiting(slots, job)

    assert ended(job).outcome == Succeeded(job.claim, '["cleaned up", true]')
    assert [mark.note for mark in Mark.objects.all()] == ["cleaned up"]
    assert not slots.is_suspect


def test_the_exception_waits_for_a_commit(slots):
    def commit_slowly():
        with transaction.atomic():
            Job.objects.update(priority=7)
        spin()

    with job_trigger("IF NEW.priority = 7 THEN PERFORM pg_advisory_xact_lock(7); END IF;", at_commit=True):
        with barrier(7):
            job = submit(slots, catching(commit_slowly, 600))
            soft_timeout = expire_while_waiting(slots, job, "advisory")
            wait_until(lambda: soft_timeout.at > 0, "the interrupter to try")
        ended(job)

    assert job.attempted.outcome.result == '"cleaned up"'
    assert Job.objects.get().priority == 7


def test_only_our_execute_wrapper_is_removed(slots):
    def observe(execute, *statement):
        return execute(*statement)

    def install(connection, **signal):
        connection.execute_wrappers.append(observe)

    def connect():
        call_with_soft_timeout(Mark.objects.count, 600, TooSlowError)
        return connection.execute_wrappers == [observe]

    connection.ensure_connection()
    connection_created.connect(install)
    try:
        assert ended(submit(slots, connect)).outcome.result == "true"
    finally:
        connection_created.disconnect(install)


def test_the_hard_timeout_still_interrupts_a_task_that_carries_on(slots):
    caught = []

    def carry_on():
        try:
            call_with_soft_timeout(spin, 0.01, TooSlowError)
        except TooSlowError:
            caught.append(True)
        spin()

    job = submit(slots, carry_on)
    wait_until(lambda: caught)
    slots.runner.set_deadline(job, time.monotonic())

    assert ended(job).outcome.attempt_outcome == "timeout"


@pytest.mark.system
@pytest.mark.usefixtures("switching_often")
def test_the_exception_never_arrives_after_the_function_has_returned(slots):
    def busy(seconds):
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            pass

    def race():
        with suppress(TooSlowError):
            call_with_soft_timeout(lambda: busy(random.uniform(0, 0.002)), 0.001, TooSlowError)
        busy(0.002)

    jobs = [submit(slots, race) for _ in range(30)]

    assert [ended(job).error for job in jobs] == [None] * 30


def test_the_exception_waits_while_the_outcome_of_an_effect_is_recorded(slots):
    steps = []

    def record(returned, error):
        soft_timeout = slots.running()[0].soft_timeout
        soft_timeout.at = 0.0
        slots.runner.options.on_deadline(0.0)
        wait_until(lambda: soft_timeout.at > 0, "the interrupter to try")
        steps.append("recorded")

    job = submit(slots, catching(lambda: (current.get().call_then_protect(list, record), spin()), 600))

    assert (ended(job).outcome.result, steps) == ('"cleaned up"', ["recorded"])


def test_async_tasks_and_nested_calls_are_refused(slots):
    async def in_async_task():
        await sync_to_async(catching(list))()

    nested = submit(slots, catching(catching(list), 600))
    asynchronous = submit(slots, in_async_task, tasks.act_async)

    assert "cannot be nested" in str(ended(nested).error)
    assert "use asyncio.timeout()" in str(ended(asynchronous).error)


@pytest.mark.parametrize("duration", [86_400, "24h", "86400", timedelta(days=1), Decimal(86_400)])
def test_the_limit_may_be_any_duration(monkeypatch, duration):
    monkeypatch.setattr(soft_timeouts._thread, "enforcer", lambda _, seconds, __: seconds + 0.5, raising=False)

    assert call_with_soft_timeout(list, duration, TooSlowError) == 86_400.5


@pytest.mark.parametrize("duration", ["0s", "-1", "soon", timedelta(0)])
def test_a_duration_must_be_valid_and_positive(duration):
    with pytest.raises(ValueError, match="A soft timeout must be"):
        call_with_soft_timeout(list, duration, TooSlowError)


def test_outside_a_slot_the_function_is_only_called_but_the_arguments_are_checked():
    assert call_with_soft_timeout(lambda: 3, 1, TooSlowError) == 3
    with pytest.raises(ValueError, match="positive number of seconds"):
        call_with_soft_timeout(list, 0, TooSlowError)
    with pytest.raises(TypeError, match="an exception class"):
        call_with_soft_timeout(list, 1, TooSlowError())
