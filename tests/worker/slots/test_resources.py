"""What an attempt starts ends with it or keeps an owner. tests/faults/test_untidy_tasks.py combines these cases."""

import asyncio
import gc
import json
import os
import signal
import socket
import subprocess
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial

import pytest
from asgiref.sync import sync_to_async
from django.core.cache import caches
from django.db import connection, transaction
from django.utils import translation

from django_pgqueue.core.errors import clear_frames
from django_pgqueue.core.outcomes import Released, Succeeded
from django_pgqueue.exceptions import TaskTimeout, TransactionLeftOpen
from django_pgqueue.execution import query_cancel
from django_pgqueue.execution.connections import leftover_generators
from django_pgqueue.worker.slots import monitor, threads
from django_pgqueue.worker.slots.frames import stack_of
from django_pgqueue.worker.slots.monitor import SlotMonitor
from django_pgqueue.worker.slots.stopping.stop import AttemptStop
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import PATIENCE_SECONDS, run_sql, wait_for_sleeper, wait_until
from tests.support.workers.processes import is_alive
from tests.support.workers.slots import ended, slot_threads, spin, stopped, submit

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def gate():
    yield (event := threading.Event())
    event.set()


def session_id():
    return run_sql("SELECT pg_backend_pid()")[0][0]


# ---- sessions


def test_a_session_that_is_still_in_use_is_ended_and_not_passed_on(make_slots, monkeypatch):
    monkeypatch.setattr(leftover_generators, "BUSY_SECONDS", 0.01)
    slots = make_slots(1)

    def leave_it_locked():  # As a finalizer in another thread does, just before it sends CLOSE.
        first = session_id()
        connection.connection.lock.acquire()
        return first

    first, second = (ended(submit(slots, action)).outcome.result for action in (leave_it_locked, session_id))

    assert first != second
    wait_until(lambda: not run_sql("SELECT pid FROM pg_stat_activity WHERE pid = %s", [first]), "the session to end")


def test_a_generator_of_an_earlier_job_cannot_roll_back_a_transaction(make_slots):
    slots = make_slots(1)

    def generate():
        with transaction.atomic():
            yield

    def write():
        with transaction.atomic():
            Mark.objects.create(note="kept")
            generator.close()

    ended(submit(slots, partial(next, generator := generate())))

    assert ended(submit(slots, write)).error is None
    assert Mark.objects.count() == 1


def test_writes_that_asyncio_run_leaves_uncommitted_fail_the_job(make_slots):
    async def write():
        await sync_to_async(transaction.set_autocommit)(False)
        await Mark.objects.acreate(note="lost")

    assert isinstance(ended(submit(make_slots(1), lambda: asyncio.run(write()))).error, TransactionLeftOpen)


@pytest.mark.usefixtures("either_driver")
def test_leftover_tasks_share_the_limited_connection_and_keep_their_cache_client(make_slots):
    slots, may_go, everyone = make_slots(1, max_connections=1), asyncio.Event(), asyncio.Barrier(5)
    leftovers = []

    async def leftover():
        await may_go.wait()
        session = await sync_to_async(session_id)()
        await everyone.wait()
        return session, caches["default"]

    async def start():
        leftovers.append(asyncio.create_task(leftover()))

    for _ in range(5):
        ended(submit(slots, start, tasks.act_async))
    slots.event_loop.call_soon(may_go.set)
    wait_until(lambda: all(each.done() for each in leftovers))

    sessions, clients = map(set, zip(*(each.result() for each in leftovers), strict=True))
    assert (len(sessions), len(clients)) == (1, 5)


# ---- calls


def test_to_thread_has_the_language_of_the_job_but_not_its_cache_client(make_slots):
    async def work():
        translation.activate("fr")
        language, client = await asyncio.to_thread(lambda: (translation.get_language(), caches["default"]))
        return language == "fr" and client is not caches["default"]

    assert ended(submit(make_slots(1), work, tasks.act_async)).outcome.result == "true"


def test_run_in_executor_gets_what_instrumentation_passes_on_and_no_other_context(make_slots, monkeypatch):
    span, original = ContextVar("span", default="none"), ThreadPoolExecutor.submit

    def instrumented(pool, function, *args):  # As in Sentry and OpenTelemetry.
        return original(pool, lambda parent=span.get(): [parent, function(*args)])  # noqa: B008

    async def work():
        span.set("job")
        return await asyncio.get_running_loop().run_in_executor(None, span.get)

    monkeypatch.setattr(ThreadPoolExecutor, "submit", instrumented)

    in_worker = json.loads(ended(submit(make_slots(1), work, tasks.act_async)).outcome.result)

    assert in_worker == asyncio.run(work()) == ["job", "none"]


@pytest.mark.parametrize("route", [asyncio.to_thread, lambda *call: sync_to_async(call[0])(*call[1:])])
def test_the_arguments_of_a_failed_call_are_freed_without_a_collection(make_slots, request, route):
    arguments = weakref.WeakSet()

    def fail(argument):
        arguments.add(argument)
        raise LookupError

    async def work():
        await route(fail, threading.Event())

    request.addfinalizer(gc.enable)
    gc.disable()
    job = submit(make_slots(1), work, tasks.act_async)
    assert isinstance(ended(job).error, LookupError)
    clear_frames(job.attempted.error)  # As a child does once it has reported the failure.
    job.attempted = None

    wait_until(lambda: not arguments, "the argument to be freed")


@pytest.mark.usefixtures("either_driver")
def test_an_interruption_drops_queued_calls_but_not_the_cleanup(make_slots):
    are_queued = threading.Event()

    async def work():
        calls = [sync_to_async(run_sql)("SELECT pg_sleep(600)"), Mark.objects.acreate(note="queued")]
        both = asyncio.gather(*calls, return_exceptions=True)
        asyncio.get_running_loop().call_soon(are_queued.set)
        try:
            await asyncio.shield(both)
        finally:
            await Mark.objects.acreate(note="cleanup")

    job = submit(make_slots(1), work, tasks.act_async)
    assert are_queued.wait(PATIENCE_SECONDS) and wait_for_sleeper()
    job.interrupt(TaskTimeout)

    assert ended(job).outcome.attempt_outcome == "timeout"
    assert [mark.note for mark in Mark.objects.all()] == ["cleanup"]


@pytest.mark.parametrize("in_thread", [lambda call: sync_to_async(call)(), asyncio.to_thread])
def test_a_cancel_request_ends_before_the_next_statement_starts(make_slots, monkeypatch, in_thread):
    """PostgreSQL 15 signals the session twice for one request, and the second signal can reach the next statement."""
    cancel, threads_seen, steps = query_cancel._cancel, [], []

    def is_waiting():
        frames = stack_of(threads_seen[0])
        return any(frame.f_code.co_name == "wait_and_create" for frame, _line in frames)

    def cancel_slowly(*args):
        cancel(*args)
        wait_until(lambda: steps or is_waiting())
        steps.append("request")

    def query():
        threads_seen.append(threading.get_ident())
        try:
            run_sql("SELECT pg_sleep(600)")
        finally:
            steps.append(run_sql("SELECT 'cleanup'")[0][0])

    monkeypatch.setattr(query_cancel, "_cancel", cancel_slowly)
    job = submit(make_slots(1), partial(in_thread, query), tasks.act_async)
    assert wait_for_sleeper()
    job.interrupt(TaskTimeout)

    assert (ended(job).outcome.attempt_outcome, steps) == ("timeout", ["request", "cleanup"])


def test_a_call_in_the_task_s_own_loop_is_waited_for_after_a_second_interruption(make_slots, gate):
    def is_in(name):
        return any(frame.f_code.co_name == name for frame, _line in code.frames())

    def call():
        has_begun.set()
        gate.wait()

    has_begun = threading.Event()
    job = submit(make_slots(2), lambda: asyncio.run(asyncio.to_thread(call)))
    assert has_begun.wait(PATIENCE_SECONDS)
    code = job.resources.task_call
    wait_until(lambda: is_in("select"))
    [loop] = code.loops()
    job.interrupt(TaskTimeout)
    wait_until(lambda: job.stop.poll() or loop._executor_shutdown_called, "asyncio.run() to wait for its pool")
    wait_until(lambda: is_in("select"))
    job.interrupt(TaskTimeout)
    wait_until(lambda: not code.is_in_user_code)

    assert job.stop.must_wait and job.attempted is None
    gate.set()
    assert ended(job).outcome.attempt_outcome == "timeout"


def test_an_attempt_does_not_end_before_its_programs_have_been_looked_for(make_slots, monkeypatch):
    job, seen = submit(make_slots(2), spin), []
    code = wait_until(lambda: job.task_call)
    wait_until(lambda: code.is_in_user_code)

    def stop_calls_slowly(*args):
        wait_until(lambda: not code.is_in_user_code)
        seen.append(job.stop.must_wait)

    monkeypatch.setattr(AttemptStop, "_stop_due_calls", stop_calls_slowly)
    job.interrupt(TaskTimeout)

    assert (ended(job).outcome.attempt_outcome, seen[0]) == ("timeout", True)


def test_abandoned_calls_delay_no_job_and_get_the_child_replaced(make_slots, gate, monkeypatch, caplog):
    monkeypatch.setattr(monitor, "MAX_ABANDONED_CALLS", 10)
    slots, replaced = make_slots(1), []

    async def abandon():
        for _ in range(100):
            asyncio.get_running_loop().run_in_executor(None, gate.wait)

    assert ended(submit(slots, abandon, tasks.act_async)).error is None
    assert ended(submit(slots, partial(asyncio.to_thread, int), tasks.act_async)).outcome.result == "0"
    SlotMonitor(slots, lambda: replaced.append(1)).check()
    assert replaced and "33 threads are still running calls" in caplog.text


def test_slow_lookups_do_not_keep_others_waiting(make_slots, gate, monkeypatch):
    monkeypatch.setattr(threads, "LONG_TURN_SECONDS", 0.1)
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *args: host == "quick.test" or gate.wait())
    slots = make_slots(1)

    async def work():
        loop = asyncio.get_running_loop()
        for _ in range(100):
            loop.run_in_executor(None, socket.getaddrinfo, "slow.test")
        await loop.getaddrinfo("quick.test", 80)

    assert ended(submit(slots, work, tasks.act_async)).error is None
    assert slots._threads.lookups._ticks < 4 * threads.LONG_TURN_TICKS


@pytest.mark.system
def test_idle_threads_and_cache_clients_are_given_up(make_slots):
    before, slots, everyone, clients = slot_threads(), make_slots(30), threading.Barrier(30), weakref.WeakSet()

    async def work():
        clients.add(caches["default"])
        await sync_to_async(everyone.wait)(PATIENCE_SECONDS)

    ended(submit(slots, partial(asyncio.sleep, 0), tasks.act_async))
    assert {ended(job).error for job in [submit(slots, work, tasks.act_async) for _ in range(30)]} == {None}

    def has_shrunk():
        slots.shrink()
        gc.collect()
        return len(clients) <= len(slot_threads() - before) == threads.KEPT_IDLE

    wait_until(has_shrunk, "the slots to shrink")


# ---- programs


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("how", ["wait", "poll"])
@pytest.mark.linux
def test_only_the_programs_of_the_interrupted_attempt_are_ended(make_slots, tmp_path, request, how):
    slots, shared, started = make_slots(1), [], threading.Event()
    script = "trap 'touch terminated; exit' TERM; echo; sleep 600 & wait"

    def work():
        shared.append(browser := subprocess.Popen(["sleep", "600"]))
        own = subprocess.Popen(["sh", "-c", script], cwd=tmp_path, stdout=subprocess.PIPE)
        request.addfinalizer(own.stdout.close)  # Otherwise a later test gets the ResourceWarning.
        own.stdout.readline()
        started.set()
        while browser.poll() is None and getattr(own, how)() is None:
            time.sleep(0.01)

    left = int(ended(submit(slots, lambda: subprocess.Popen(["sleep", "600"]).pid)).outcome.result)
    job = submit(slots, work)
    try:
        assert started.wait(PATIENCE_SECONDS)
        job.interrupt(TaskTimeout)
        stopped(job)

        assert (tmp_path / "terminated").exists()
        assert is_alive(left) and is_alive(shared[0].pid)
    finally:
        os.kill(left, signal.SIGKILL)
        shared[0].kill()
        shared[0].wait()


# ---- the event loop


@pytest.mark.usefixtures("either_driver")
@pytest.mark.parametrize("is_burst", [False, True])
def test_a_blocked_loop_keeps_its_jobs_until_the_child_retires(make_slots, gate, clock, caplog, is_burst):
    slots, replaced, started = make_slots(3), [], []
    slot_monitor = SlotMonitor(slots, lambda: replaced.append(1), is_burst=is_burst)

    async def block():
        started.append(1)
        gate.wait(PATIENCE_SECONDS)

    def check(**state):
        clock.now += 1
        slot_monitor.check(**state)

    blocking = submit(slots, block, tasks.act_async)
    wait_until(lambda: started)
    waiting = [submit(slots, block, chosen) for chosen in (tasks.act_async, tasks.act_sharing)]
    for _ in range(60):
        check()

    [warning] = caplog.messages
    assert f"job {blocking.row.id} " in warning and f"{__file__}:{block.__code__.co_firstlineno + 2} " in warning
    assert "worker_process_started" in warning
    assert slots.claim_table.vital("blocked_since") and not replaced
    check()
    assert bool(replaced) != is_burst
    assert not any(job.is_withdrawn for job in waiting)
    wait_until(lambda: check(takes_jobs=False) or all(job.attempted for job in waiting))
    assert [job.attempted.outcome for job in waiting] == [Released(job.claim) for job in waiting]
    gate.set()
    assert ended(blocking).outcome == Succeeded(blocking.claim)
    wait_until(lambda: check() or not slots.claim_table.vital("blocked_since"))
    assert started == [1] and len(replaced) <= 1
