"""Async tasks run in one event loop, and take up slots like sync tasks."""

import asyncio
import contextvars
import threading
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, connections
from django.utils.functional import lazy

from django_pgqueue.compat import task_started
from django_pgqueue.core.outcomes import Failed, Released, Retried, Succeeded
from django_pgqueue.exceptions import ClaimLost, TaskTimeout
from django_pgqueue.execution import query_cancel, session_pool
from django_pgqueue.execution.attempt import current
from django_pgqueue.execution.connections import reset_connections
from django_pgqueue.worker.slots import slots as slots_module
from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import (
    PATIENCE_SECONDS,
    InThread,
    claim_one,
    here,
    pid_of,
    second_connection,
    sql,
    wait_for_waiter,
    wait_until,
)

pytestmark = pytest.mark.django_db(transaction=True)

local = contextvars.ContextVar("local", default="nobody's")


def job_in_hand(slots, action, task=tasks.act_async):
    name = f"act {id(action)}"
    tasks.ACTS[name] = action
    task.enqueue(name)
    row = claim_one()
    return InFlightJob(row, row.claim, (), slots.claim_table.add(row.claim), lease_expires_at=float("inf"))


def submit(slots, *actions, task=tasks.act_async):
    """Give jobs that do *actions*, at once."""
    given = [job_in_hand(slots, action, task) for action in actions]
    slots.submit(given)
    return given


def outcomes_of(given):
    wait_until(lambda: all(job.attempted for job in given), "all to end")
    return [job.attempted.outcome for job in given]


def test_async_and_sync_jobs_together_are_never_more_than_there_are_slots(make_slots):
    slots = make_slots(3)
    lock, running, most = threading.Lock(), set(), [0]

    def enter(name):
        with lock:
            running.add(name)
            most[0] = max(most[0], len(running))

    def sync(name):
        def action():
            enter(name)
            threading.Event().wait(0.005)
            running.discard(name)

        return action

    def asynchronous(name):
        async def action():
            enter(name)
            await asyncio.sleep(0.005)
            running.discard(name)

        return action

    mixed = []
    for number in range(30):
        is_sync = number % 5 == 0
        make, task = (sync, tasks.act) if is_sync else (asynchronous, tasks.act_async)
        mixed.append(job_in_hand(slots, make(number), task))
    slots.submit(mixed)

    assert [type(outcome) for outcome in outcomes_of(mixed)] == [Succeeded] * 30
    assert most[0] == 3


def test_async_jobs_run_beside_each_other_in_all_slots_and_in_one_thread(make_slots):
    slots = make_slots(4)
    threads, together = set(), []

    async def meet():
        threads.add(threading.current_thread().name)
        together.append(1)
        while len(together) < 4:
            await asyncio.sleep(0.001)

    assert [type(outcome) for outcome in outcomes_of(submit(slots, *[meet] * 4))] == [Succeeded] * 4
    assert threads == {"pgqueue-async"}


def test_a_sync_job_does_not_wait_behind_async_ones_that_last_while_a_slot_is_free(make_slots):
    slots = make_slots(2)
    may_end, ran = asyncio.Event(), threading.Event()
    [long] = submit(slots, may_end.wait)
    wait_until(lambda: long.code is not None, "the async task to run")

    for _ in range(3):
        ran.clear()
        submit(slots, ran.set, task=tasks.act)
        assert ran.wait(PATIENCE_SECONDS)

    slots.event_loop.loop().call_soon_threadsafe(may_end.set)
    assert outcomes_of([long]) == [Succeeded(long.claim, "true")]


def test_nothing_of_an_async_jobs_context_reaches_the_next_one(make_slots):
    slots = make_slots(1)
    seen = []

    async def look_and_set():
        seen.append(local.get())
        local.set("the last one's")

    outcomes_of(submit(slots, *[look_and_set] * 5))

    assert seen == ["nobody's"] * 5


@pytest.mark.parametrize(
    ("error", "ending"), [(ValueError("no"), Retried), (SystemExit(1), Retried), (asyncio.CancelledError(), Retried)]
)
def test_an_async_job_that_fails_ends_as_others_do_and_the_loop_goes_on(make_slots, error, ending):
    slots = make_slots(1)

    async def fail():
        raise error

    async def work():
        return 1

    outcomes = outcomes_of(submit(slots, work, fail, work))

    assert [type(outcome) for outcome in outcomes] == [Succeeded, ending, Succeeded]


def test_an_async_result_that_cannot_be_stored_fails_the_job(make_slots):
    async def work():
        return {1}

    [outcome] = outcomes_of(submit(make_slots(1), work))

    assert isinstance(outcome, Failed) and "set" in outcome.error.message


def test_synchronous_parts_have_a_thread_of_their_own_and_leave_no_connection_open(make_slots):
    slots = make_slots(1)

    async def work():
        await Mark.objects.acreate(note="async")

    given = submit(slots, *[work] * 3)

    assert [type(outcome) for outcome in outcomes_of(given)] == [Succeeded] * 3
    assert Mark.objects.filter(note="async").count() == 3
    wait_until(are_all_given_back, "their sessions")


def test_attempts_at_the_same_time_have_threads_of_their_own_and_later_ones_the_same(make_slots):
    slots = make_slots(2)
    both = threading.Barrier(2)

    async def meet():
        await sync_to_async(both.wait)(PATIENCE_SECONDS)
        return await sync_to_async(threading.get_ident)()

    async def work():
        return await sync_to_async(threading.get_ident)()

    pairs = [{outcome.result for outcome in outcomes_of(submit(slots, meet, meet))} for _ in range(3)]
    later = {outcomes_of(submit(slots, work))[0].result for _ in range(5)}

    assert [len(pair) for pair in pairs] == [2, 2, 2]
    assert len(set().union(later, *pairs)) == 2


def test_an_attempt_that_is_cancelled_ends_when_its_synchronous_part_has(make_slots):
    """Until then the task is still running, and no other attempt of it may begin."""
    slots = make_slots(1)
    has_begun, may_end = threading.Event(), threading.Event()

    def part():
        has_begun.set()
        may_end.wait(PATIENCE_SECONDS)

    async def work():
        await sync_to_async(part)()

    [job] = submit(slots, work)
    has_begun.wait(PATIENCE_SECONDS)
    job.code.interrupt(TaskTimeout)
    [other] = submit(slots, work)
    assert job.attempted is None
    may_end.set()

    outcomes = outcomes_of([job, other])
    assert outcomes[0].attempt_outcome == "timeout"
    assert isinstance(outcomes[1], Succeeded)


def are_all_given_back():
    """Whether no database session is open but the test's, once those are closed that no job uses."""
    session_pool.close_unused(0.0)
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        return cursor.fetchone()[0] == 0


def test_receivers_of_task_started_may_use_the_database(make_slots):
    """In the event loop, Django would not let them."""
    slots = make_slots(1)

    def note(**signal):
        Mark.objects.create(note=f"started {signal['task_result'].id}")

    async def work():
        return 1

    outcomes_of(submit(slots, work))
    task_started.connect(note)
    try:
        [job] = submit(slots, work)
        outcomes_of([job])
    finally:
        task_started.disconnect(note)

    assert list(Mark.objects.values_list("note", flat=True)) == [f"started {job.row.id}"]
    wait_until(are_all_given_back)


def test_a_backoff_of_an_async_task_may_use_the_database(make_slots, monkeypatch):
    slots = make_slots(1)
    slots.backoff = lambda error, task_result: 40 + Mark.objects.count()

    async def fail():
        raise ValueError

    [first, second] = outcomes_of(submit(slots, fail, fail))

    assert (first.delay_seconds, second.delay_seconds) == (40, 40)
    wait_until(are_all_given_back)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_cancelling_reaches_no_statement_of_the_job_that_comes_next(make_slots, monkeypatch):
    """To cancel takes a while for each database. Meanwhile the next job may have got the thread and its sessions."""
    slots = make_slots(1)
    next_waits = threading.Event()
    cancel = query_cancel._cancel

    def cancel_and_dawdle(*arguments):
        cancel(*arguments)
        next_waits.wait(PATIENCE_SECONDS)

    def use_both():
        sql(connections["default"], "SELECT 1")
        sql(connections["other"], "SELECT 1")
        sql(connections["default"], "SELECT pg_sleep(600)")

    async def first():
        await sync_to_async(use_both)()

    async def following():
        await sync_to_async(lambda: sql(connections["other"], "SELECT pg_advisory_lock(77)"))()

    monkeypatch.setattr(query_cancel, "_cancel", cancel_and_dawdle)
    with second_connection("other") as holder:
        sql(holder, "SELECT pg_advisory_lock(77)")
        given = submit(slots, first, following)
        wait_until(lambda: here("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"), "the first job")
        interrupting = InThread(lambda: given[0].code.interrupt(TaskTimeout))
        wait_for_waiter(pid_of(holder))
        next_waits.set()
        interrupting.result()
        sql(holder, "SELECT pg_advisory_unlock(77)")

        outcomes = outcomes_of(given)
    assert outcomes[0].attempt_outcome == "timeout"
    assert isinstance(outcomes[1], Succeeded), outcomes[1]


@pytest.mark.parametrize("in_thread", [asyncio.to_thread, lambda part: sync_to_async(part, thread_sensitive=False)()])
def test_parts_in_any_thread_leave_nothing_in_its_connection(make_slots, in_thread):
    slots = make_slots(1)

    def leave_a_setting():
        sql(connection, "SET statement_timeout = '77s'")

    def end_the_session():
        with suppress(OperationalError):
            sql(connection, "SELECT pg_terminate_backend(pg_backend_pid())")

    def look():
        return sql(connection, "SHOW statement_timeout")[0][0]

    def job(part):
        async def work():
            return await in_thread(part)

        return work

    parts = [look, leave_a_setting, look, end_the_session, look]
    outcomes = [outcomes_of(submit(slots, job(part)))[0] for part in parts]

    assert [type(outcome) for outcome in outcomes] == [Succeeded] * 5, outcomes
    assert outcomes[0].result == outcomes[2].result == outcomes[4].result


def test_a_transaction_that_a_part_in_any_thread_leaves_open_fails_the_job(make_slots):
    def write_and_forget():
        sql(connection, "BEGIN")
        Mark.objects.create(note="lost")

    async def work():
        await asyncio.to_thread(write_and_forget)

    [outcome] = outcomes_of(submit(make_slots(1), work))

    assert "not committed" in outcome.error.message


def test_a_sync_job_that_calls_async_code_has_a_loop_of_its_own_also_after_an_async_job(make_slots):
    """In the loop of the async tasks it would stop them all whenever it blocks."""
    slots = make_slots(1)

    async def use_a_part():
        await sync_to_async(int)()

    async def name_thread():
        return threading.current_thread().name

    outcomes_of(submit(slots, use_a_part))
    [outcome] = outcomes_of(submit(slots, async_to_sync(name_thread), task=tasks.act))

    assert outcome.result != '"pgqueue-async"'


def test_a_statement_is_cancelled_also_on_a_connection_that_a_receiver_has_opened(make_slots):
    slots = make_slots(1)

    async def work():
        await sync_to_async(lambda: sql(connection, "SELECT pg_sleep(600)"))()

    def connect(**signal):
        sql(connection, "SELECT 1")

    task_started.connect(connect)
    try:
        [job] = submit(slots, work)
        [(pid,)] = wait_until(lambda: here("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
        job.code.interrupt(TaskTimeout)
        try:
            [outcome] = outcomes_of([job])
        finally:
            here("SELECT pg_cancel_backend(%s)", [pid])  # or the slot could not end
    finally:
        task_started.disconnect(connect)

    assert outcome.attempt_outcome == "timeout"


def test_an_async_job_that_is_cancelled_before_it_begins_ends(make_slots):
    """A task may cancel everything that it finds in the loop."""
    slots = make_slots(2)
    has_begun, is_other_sent = threading.Event(), threading.Event()

    async def cancel_all_others():
        has_begun.set()
        is_other_sent.wait(PATIENCE_SECONDS)  # blocks the loop
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    async def work():
        return 1

    [first] = submit(slots, cancel_all_others)
    has_begun.wait(PATIENCE_SECONDS)
    loop = slots.event_loop.loop()
    send = loop.call_soon_threadsafe

    def send_and_note(*arguments, **options):
        send(*arguments, **options)
        is_other_sent.set()

    loop.call_soon_threadsafe = send_and_note
    outcomes = outcomes_of([first, *submit(slots, work)])

    assert [type(outcome) for outcome in outcomes] == [Succeeded, Retried]


def test_consecutive_jobs_each_get_their_own_outcome_and_cleanup(make_slots, monkeypatch):
    slots = make_slots(1)
    cleaned = []
    monkeypatch.setattr(slots_module, "reset_connections", lambda **how: cleaned.append(reset_connections(**how)))

    async def tell_id():
        return current.get().claim.job_id

    async def fail():
        raise LookupError

    async def query():
        return await Mark.objects.acount()

    async def query_lazily():
        return lazy(lambda: f"{Mark.objects.count()} marks", str)()

    others = [job_in_hand(slots, action) for action in (fail, query, query_lazily, tell_id, tell_id)]
    others[3].row = others[3].row._replace(args="7")
    others[4].lost_reason = ClaimLost
    others.append(job_in_hand(slots, lambda: "sync", tasks.act))
    plain = [job_in_hand(slots, tell_id) for _ in range(12)]

    slots.submit([job for three in zip(plain[::2], plain[1::2], others, strict=True) for job in three])

    assert outcomes_of(plain) == [Succeeded(job.claim, str(job.claim.job_id)) for job in plain]
    endings = [getattr(outcome, "result", type(outcome)) for outcome in outcomes_of(others)]
    assert endings == [Retried, "0", '"0 marks"', Failed, Released, '"sync"']
    assert len(cleaned) == len(others + plain)
