"""A slot keeps running jobs, whatever a task does and whenever it is interrupted."""

import asyncio
import gc
import json
import random
import sys
import threading
import time
from unittest.mock import patch

import pytest
from django.db import connection, connections, transaction

from django_pgqueue.core.outcomes import Failed, Retried, Succeeded
from django_pgqueue.exceptions import ClaimLost, Interrupted, Interruption, TaskCancelled, TaskTimeout
from django_pgqueue.execution.running import FinishedAttempt, RunningAttempt
from django_pgqueue.worker.slots.job import InFlightJob
from django_pgqueue.worker.slots.stopping.interrupter import STARTUP_POLL_SECONDS, Interrupter
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import wait_until
from tests.support.workers.slots import ended, slot_threads, spin, submit
from tests.support.workers.stand_ins import RecordingCall

pytestmark = [
    pytest.mark.django_db(transaction=True),
    # Python only reports an interruption that arrives in a destructor, or in a callback of the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


def backends():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pid FROM pg_stat_activity WHERE datname = current_database()")
        return set(cursor.fetchall())


def query_forever():
    with transaction.atomic():
        Mark.objects.create(note="interrupted")
        while True:
            Mark.objects.count()


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:connection .* was deleted while still open:ResourceWarning")
@pytest.mark.parametrize("times", [50, pytest.param(150, marks=pytest.mark.slow)])
def test_interruptions_during_queries_leak_no_slot_or_connection(make_slots, monkeypatch, times):
    """
    No thread is lost, no connection is left in the middle of a command, and none stays open: the next job in
    the slot always finds everything as it should be.
    """
    # One may arrive in a connection's destructor. The interpreter reports it and forgets it; pytest would keep it,
    # with the connection in its traceback.
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: None)
    earlier = backends()  # This test's own, and any that another test has left.
    slots = make_slots(2)
    interrupted = 0
    for number in range(times):
        job = submit(slots, query_forever)
        wait_until(lambda job=job: job.task_call is not None, "the task to run")
        threading.Event().wait(random.random() * 0.02)  # Interrupt at a random point.
        while job.attempted is None:
            job.interrupt(TaskTimeout)
            threading.Event().wait(0.05)
            if job.task_call._sent == 2 and job.attempted is None:
                job.task_call._sent = 1  # a destructor swallowed it; the product would replace the process
        attempted = ended(job)
        assert isinstance(attempted.outcome, Retried) and attempted.outcome.attempt_outcome == "timeout", attempted
        interrupted += 1
        if number % 10 == 0:
            probes = [submit(slots, lambda: Mark.objects.filter(note="interrupted").count() * 0) for _ in range(2)]
            assert [ended(probe).outcome for probe in probes] == [Succeeded(probe.claim, "0") for probe in probes]

    assert interrupted == times
    wait_until(lambda: len(slot_threads()) == 2, "both slots to be there")
    del job, attempted, probes
    slots.finished.clear()
    gc.collect()  # A connection interrupted while opening has no owner to close it.
    wait_until(lambda: backends() <= earlier, "no connection to be left")
    assert not Mark.objects.exists(), "each was in a transaction"


@pytest.mark.parametrize("reason", [TaskTimeout, TaskCancelled, ClaimLost, Interrupted])
def test_interrupted_thread_runs_no_other_job(make_slots, reason):
    """The task may also have left a lock held, so the child becomes suspect."""
    slots = make_slots(1)
    before = slot_threads()
    job = submit(slots, query_forever)
    wait_until(lambda: job.task_call is not None, "the task to run")
    while job.attempted is None:
        job.interrupt(reason)
        threading.Event().wait(0.05)

    after = ended(submit(slots, threading.get_ident)).outcome

    assert after.result not in before
    assert slots.is_suspect


def test_interrupted_thread_continues_if_no_thread_can_be_started(make_slots, monkeypatch):
    """Otherwise the slot would be gone."""
    slots = make_slots(1)
    job = submit(slots, spin)
    wait_until(lambda: job.task_call is not None, "the task to run")

    def refuse(thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        while job.attempted is None:
            job.interrupt(TaskTimeout)
            threading.Event().wait(0.05)
        wait_until(lambda: slots.finished, "the job to be finished")

    assert ended(submit(slots, lambda: 5)).outcome.result == "5"


def test_an_error_of_the_slot_itself_fails_only_its_job(make_slots):
    slots = make_slots(1)

    with patch("django_pgqueue.execution.startup.error_tracker_scope", side_effect=MemoryError):
        outcome = ended(submit(slots, lambda: 4)).outcome

    assert (type(outcome), outcome.error.class_path) == (Failed, "builtins.MemoryError")
    assert ended(submit(slots, lambda: 5)).outcome.result == "5"


def test_job_lost_before_it_starts_is_not_run(make_slots):
    slots = make_slots(1)
    is_running, may_end = threading.Event(), threading.Event()

    def wait():
        is_running.set()
        may_end.wait()

    first = submit(slots, wait)
    is_running.wait()
    ran = []
    second = submit(slots, lambda: ran.append(1))
    second.lost_reason = Interruption
    may_end.set()

    ended(first), ended(second)

    assert ran == []


def test_context_reports_a_lost_claim(make_slots):
    """Even long before the lease would have expired."""
    slots = make_slots(1)
    is_running, may_end = threading.Event(), threading.Event()

    def ask(context):
        before = context.cancelled
        is_running.set()
        may_end.wait()
        return [before, context.cancelled]

    job = submit(slots, ask, task=tasks.act_with_context)
    is_running.wait()
    job.lost_reason = ClaimLost
    may_end.set()

    assert json.loads(ended(job).outcome.result) == [False, True]


def test_finished_job_is_freed_without_the_garbage_collector(make_slots):
    """With many short jobs, half of the CPU time would go to the garbage collector."""
    slots = make_slots(1)

    async def work():
        """An async task."""

    def left():
        things = [
            thing for thing in gc.get_objects() if isinstance(thing, InFlightJob | FinishedAttempt | RunningAttempt)
        ]
        return [
            type(thing) for thing in things if (thing.row if isinstance(thing, InFlightJob) else thing.job).id in ids
        ]

    gc.collect()
    gc.disable()
    try:
        ids = [
            submit(slots, None, task=tasks.send_receipt).row.id,
            submit(slots, lambda: 1).row.id,
            submit(slots, work, task=tasks.act_async).row.id,
        ]
        wait_until(lambda: len(slots.finished) == 3, "all to finish")
        slots.finished.clear()

        wait_until(lambda: not left(), "everything to be freed")
    finally:
        gc.enable()


def test_task_awaiting_finalization_does_not_count_as_running(make_slots):
    """A database outage may be long. If the task appeared to be running, its process would be replaced."""
    slots = make_slots(1)

    job = submit(slots, None, task=tasks.send_receipt)
    wait_until(lambda: slots.finished, "the attempt to end")

    [entry] = slots.claim_table.read()
    assert (entry.started, entry.finished) == (False, True)
    assert job.deadline == float("inf")


def test_interrupter_sleeps_until_a_task_is_due(make_slots):
    slots = make_slots(1)
    interrupter = Interrupter(slots.running)
    may_end = threading.Event()
    job = submit(slots, may_end.wait)
    wait_until(lambda: job.task_call is not None, "the task to run")

    assert interrupter._interrupt_due() is None
    job.deadline = 0.0
    assert 0 < interrupter._interrupt_due() <= 5.0, "it checks again whether the task has ended"
    assert job.task_call.reason is TaskTimeout

    may_end.set()
    ended(job)
    assert interrupter._interrupt_due() is None


def test_interrupter_wakes_only_for_a_deadline_before_its_next_check(make_slots):
    slots = make_slots(1)
    interrupter = Interrupter(slots.running)
    may_end = threading.Event()
    job = submit(slots, may_end.wait)
    wait_until(lambda: job.task_call is not None, "the task to run")
    job.deadline = time.monotonic() + 600
    interrupter._interrupt_due()

    interrupter.wake(job.deadline + 1)
    woke_for_later = interrupter._has_changed.is_set()
    interrupter.wake(job.deadline - 1)

    may_end.set()
    ended(job)
    assert (woke_for_later, interrupter._has_changed.is_set()) == (False, True)


def test_interrupter_skips_tasks_that_are_committing_or_not_yet_called(make_slots):
    slots = make_slots(1)
    interrupter = Interrupter(slots.running)
    may_end = threading.Event()
    job = submit(slots, may_end.wait)
    wait_until(lambda: job.task_call is not None, "the task to run")
    job.deadline = 0.0

    job.is_finalizing = True
    while_finalizing = interrupter._interrupt_due()
    job.is_finalizing = False
    job.task_call, code = None, job.task_call
    before_it_is_called = interrupter._interrupt_due()

    job.task_call = code
    may_end.set()
    ended(job)
    assert while_finalizing is None
    assert before_it_is_called > 0


def test_connections_belong_to_the_thread_that_opened_them(make_slots):
    """Only the interrupter reads them from another thread."""
    slots = make_slots(1)

    attempted = ended(submit(slots, lambda: connections["default"]._thread_ident == threading.get_ident()))

    assert attempted.outcome.result == "true"


@pytest.mark.system
def test_every_slot_can_wait_in_a_thread_at_the_same_time(make_slots):
    slots, all_waiting = make_slots(40), threading.Barrier(40)

    jobs = [submit(slots, lambda: asyncio.to_thread(all_waiting.wait, 60), tasks.act_async) for _ in range(40)]

    assert [ended(job).error for job in jobs] == [None] * 40


def test_interrupter_returns_to_a_lost_job_whose_task_starts_during_a_check(clock):
    late, early = (InFlightJob(None, None, (), 0, 0.0, lost_reason=ClaimLost) for _ in range(2))
    early.task_call = RecordingCall(lambda reason: setattr(late, "task_call", RecordingCall(print)))

    assert Interrupter(lambda: [late, early])._interrupt_due() == pytest.approx(STARTUP_POLL_SECONDS)
