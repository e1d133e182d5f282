"""A task that makes many calls neither repeats nor loses any, and gets a warning where it needs advice."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial

import pytest
from asgiref.sync import sync_to_async

from django_pgqueue import Cancel, Quota, Snooze, aonce, once
from django_pgqueue.core.outcomes import Cancelled, Failed, Released, Retried, Snoozed, Succeeded
from django_pgqueue.core.throttle import Throttle
from django_pgqueue.db import quotas
from django_pgqueue.exceptions import Interrupted, Interruption, StoppedByQuota, TaskTimeout
from django_pgqueue.execution import quota_warnings
from django_pgqueue.models import Effect, Job
from django_pgqueue.testing import advance_time, run_jobs
from django_pgqueue.worker.slots.monitor import SlotMonitor
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import PATIENCE_SECONDS, name_of, wait_until
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True)

CALLS = range(4)


@pytest.fixture(autouse=True)
def _quick_naps_and_no_earlier_warnings(monkeypatch):
    monkeypatch.setattr("django_pgqueue.quotas.COROUTINE_NAP_SECONDS", 0.01)
    monkeypatch.setattr("django_pgqueue.quotas.THREAD_NAP_SECONDS", 0.01)
    monkeypatch.setattr(quota_warnings, "_warnings", Throttle(quota_warnings.REPEAT_SECONDS))


@pytest.fixture
def slots(make_slots):
    started = make_slots(1)
    yield started
    started.announce_stop(0.0)  # ends the waits of a test that failed


@pytest.fixture
def turns(monkeypatch):
    """The result of each of the tasks' tries to reserve."""
    made, reserve = [], quotas.reserve

    def record(*args):
        turn = reserve(*args)
        if threading.current_thread() is not threading.main_thread():
            made.append(turn.is_reserved)
        return turn

    monkeypatch.setattr(quotas, "reserve", record)
    return made


def booked(**options):
    """Return a quota whose next turn is in an hour."""
    quota = Quota("api", "24/day", **options)
    quota.acquire()
    return quota


class Client:
    def __init__(self, quota):
        self.quota, self.calls = quota, []

    def send(self, number):
        self.quota.acquire()
        self.calls.append(number)

    async def asend(self, number):
        await self.quota.aacquire()
        self.calls.append(number)


def loop(client):
    for number in CALLS:
        with suppress(Exception):
            client.send(number)


def loop_with_bare_except(client):
    for number in CALLS:
        with suppress(BaseException):
            client.send(number)


def pool(client):
    with ThreadPoolExecutor() as threads:
        for number in CALLS:
            threads.submit(copy_context().run, client.send, number)


def own_event_loop(client):
    asyncio.run(collect(client))


async def async_loop(client):
    for number in CALLS:
        with suppress(Exception):
            await client.asend(number)


async def gather(client):
    await asyncio.gather(*map(client.asend, CALLS))


async def collect(client):
    await asyncio.gather(*map(client.asend, CALLS), return_exceptions=True)


async def collect_and_raise(client):
    if any(await asyncio.gather(*map(client.asend, CALLS), return_exceptions=True)):
        raise RuntimeError("Some calls failed.")


async def group(client):
    async with asyncio.TaskGroup() as members:
        for number in CALLS:
            members.create_task(client.asend(number))


async def threads(client):
    await asyncio.gather(*(asyncio.to_thread(client.send, number) for number in CALLS), return_exceptions=True)


SYNC = [loop, loop_with_bare_except, pool, own_event_loop]
ASYNC = [async_loop, gather, collect, collect_and_raise, group, threads]
every_style = pytest.mark.parametrize("style", SYNC + ASYNC, ids=name_of)


def start(slots, style, client):
    return submit(slots, partial(style, client), tasks.act if style in SYNC else tasks.act_async)


async def in_order(*clients):
    """Start an acquire for each client, and only then let them make their queries, in order."""
    await sync_to_async(bool)()  # from now on, they use the task's one thread
    busy = threading.Event()
    calls = [sync_to_async(busy.wait)(), *(each.asend(0) for each in clients), asyncio.to_thread(busy.set)]
    await asyncio.gather(*calls, return_exceptions=True)


def outcome_of(job):
    return type(ended(job).outcome)


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING" and "quota" in each.msg]


class TestRefusal:
    @every_style
    def test_the_job_is_snoozed_before_any_call(self, slots, turns, style):
        client = Client(booked())

        outcome = ended(start(slots, style, client)).outcome

        assert (type(outcome), round(outcome.delay_seconds / 3_600)) == (Snoozed, 1)
        assert (client.calls, turns) == ([], [False])

    @every_style
    def test_without_one_each_call_gets_a_turn_even_beyond_max_wait(self, slots, turns, style, caplog):
        client = Client(Quota("api", "50/s", max_wait=0))

        assert outcome_of(start(slots, style, client)) is Succeeded
        assert (sorted(client.calls), turns, warnings(caplog)) == ([*CALLS], [True] * len(CALLS), [])

    @pytest.mark.parametrize("style", [loop, collect], ids=name_of)
    def test_the_test_helpers_make_each_call_once_after_the_snooze(self, style):
        client = Client(Quota("api", "1/s"))
        client.quota.pause(600)
        tasks.ACTS["many calls"] = partial(style, client)
        (tasks.act if style in SYNC else tasks.act_async).enqueue("many calls")

        assert [result.status for result in run_jobs(isolate=True)] == ["READY"]
        assert [result.status for result in advance_time(600)] == ["SUCCESSFUL"]
        assert sorted(client.calls) == [*CALLS]

    def test_acquires_that_wait_for_each_other_do_not_deadlock_on_the_last_connection(self, make_slots):
        client = Client(Quota("api", "1000/s"))

        async def action():
            await Job.objects.aexists()
            await asyncio.gather(threads(client), sync_to_async(loop)(client), gather(client))

        assert outcome_of(submit(make_slots(1, max_connections=1), action, tasks.act_async)) is Succeeded
        assert len(client.calls) == 3 * len(CALLS)

    def test_a_concurrent_acquire_of_another_quota_shares_it(self, slots):
        other = Client(Quota("other", "1/s"))

        job = submit(slots, partial(in_order, Client(booked()), other), tasks.act_async)

        assert (outcome_of(job), other.calls) == (Snoozed, [])

    def test_there_is_none_beside_an_acquire_that_always_waits(self, slots, turns):
        other = Client(Quota("other", "1/s", max_wait=None))

        job = submit(slots, partial(in_order, Client(booked()), other), tasks.act_async)

        wait_until(lambda: other.calls)
        assert turns == [True, True]
        slots.announce_stop(0.0)
        ended(job)

    def test_a_coroutine_that_acquires_just_before_the_task_returns_counts(self, slots):
        quota, were_stopped = booked(), []

        async def action():
            with suppress(Snooze):
                await quota.aacquire()
            again = asyncio.create_task(quota.aacquire())
            await asyncio.sleep(0)
            were_stopped.append(again.done() and isinstance(again.exception(), StoppedByQuota))

        assert (outcome_of(submit(slots, action, tasks.act_async)), were_stopped) == (Snoozed, [True])

    def test_it_does_not_hide_a_timeout(self, slots):
        client, is_hanging = Client(booked()), threading.Event()

        async def action():
            await collect(client)
            is_hanging.set()
            await asyncio.Event().wait()

        job = submit(slots, action, tasks.act_async)
        wait_until(is_hanging.is_set)
        job.task_call.interrupt(TaskTimeout)

        assert outcome_of(job) is Retried

    @pytest.mark.parametrize("is_caught", [False, True])
    def test_a_coroutine_that_outlives_the_attempt_calls_only_if_the_job_is_done(self, slots, is_caught):
        quota, has_ended, leftovers = Quota("api", "1000/s"), threading.Event(), []
        quota.pause("1h")

        async def late():
            await asyncio.to_thread(has_ended.wait, PATIENCE_SECONDS)
            await (quota if is_caught else Quota("other", "1/s")).aacquire()

        async def action():
            leftovers.append(asyncio.create_task(late()))
            with suppress(Snooze if is_caught else ()):
                await quota.aacquire()

        ended(submit(slots, action, tasks.act_async))
        quota.resume()
        has_ended.set()

        wait_until(leftovers[0].done)
        assert isinstance(leftovers[0].exception(), type(None) if is_caught else StoppedByQuota)

    def test_a_pause_that_snoozes_the_first_acquire_ends_the_waits_of_the_others(self, slots, monkeypatch):
        client, reserved = Client(Quota("api", "1/s")), []

        def reserve(run, limit, cost, max_wait, horizon):
            reserved.append(len(reserved) < len(CALLS))
            return quotas.Turn(reserved[-1], 0.01 if len(reserved) == 1 else 3_600, 3_600, 0, 0)

        monkeypatch.setattr(quotas, "reserve", reserve)
        monkeypatch.setattr(quotas, "postponed", lambda *args: 0.01 if len(reserved) < len(CALLS) else 3_600)

        assert (outcome_of(start(slots, collect, client)), client.calls) == (Snoozed, [])

    def test_an_atomic_task_that_swallows_it_is_rolled_back(self, slots):
        client = Client(booked())

        def action():
            Mark.objects.create(note="all sent")
            loop_with_bare_except(client)

        assert (outcome_of(submit(slots, action, tasks.act_atomically)), Mark.objects.count()) == (Snoozed, 0)

    @pytest.mark.parametrize(("swallowed", "error", "outcome"), [(2, Cancel, Cancelled), (1, ValueError, Retried)])
    def test_a_task_may_choose_another_outcome(self, slots, swallowed, error, outcome):
        quota = booked()

        def action():
            for _ in range(swallowed):
                with suppress(Snooze, Interruption):
                    quota.acquire()
            raise error

        assert outcome_of(submit(slots, action)) is outcome

    @pytest.mark.parametrize(
        "fallback",
        [
            lambda: None,
            Quota("other", "1000/s").acquire,
            Quota("api", "1000/s", max_wait=None).acquire,
            lambda: once("call", Quota("api", "1000/s").acquire),
        ],
        ids=["nothing", "another quota", "no max_wait", "once"],
    )
    def test_a_task_that_catches_a_single_snooze_fails_unless_it_dismisses_it(self, slots, fallback):
        quota = Quota("api", "1000/s")

        def action(dismisses):
            quota.pause("1h")
            try:
                quota.acquire()
            except Snooze as snooze:
                if dismisses:
                    snooze.dismiss()
                quota.resume()
                fallback()

        dismissed, caught = (ended(submit(slots, partial(action, each))).outcome for each in (True, False))

        assert (type(dismissed), type(caught)) == (Succeeded, Failed)
        assert "'api'" in caught.error.message and "dismiss()" in caught.error.message


class TestEndOfTheAttempt:
    @pytest.fixture
    def end_beside(self, slots, monkeypatch):
        """Return a function that ends an attempt while a coroutine waits for its turn, and then gives it that turn."""
        is_waiting, has_turn, leftovers = threading.Event(), threading.Event(), []

        def postponed(*args):
            is_waiting.set()
            has_turn.wait(PATIENCE_SECONDS)
            return 0.0

        def end(function, error):
            async def action():
                leftovers.append(asyncio.create_task(function()))
                while not is_waiting.is_set():
                    await asyncio.sleep(0.001)
                if error is not None:
                    raise error

            outcome = outcome_of(submit(slots, action, tasks.act_async))
            has_turn.set()
            wait_until(leftovers[0].done)
            leftovers[0].exception()
            return outcome

        monkeypatch.setattr(quotas, "reserve", lambda *args: quotas.Turn(True, 0.01, 0.01, 0, 0))
        monkeypatch.setattr(quotas, "postponed", postponed)
        return end

    @pytest.mark.parametrize("max_wait", [60, None])
    @pytest.mark.parametrize("style", [collect, threads, async_loop], ids=name_of)
    @pytest.mark.parametrize(
        ("error", "outcome"), [(None, Succeeded), (Snooze(0), Snoozed), (ValueError, Retried), (Cancel, Cancelled)]
    )
    def test_waiting_acquires_call_only_after_a_success(self, end_beside, max_wait, style, error, outcome):
        client = Client(Quota("api", "1/s", max_wait=max_wait))

        assert end_beside(partial(style, client), error) is outcome
        assert sorted(client.calls) == ([] if error else [*CALLS])

    def test_an_acquire_inside_an_effect_continues(self, slots, monkeypatch):
        client, waiting, has_turn = Client(Quota("api", "1/s")), set(), threading.Event()

        def postponed(run, name, turn):
            waiting.add(id(turn))
            return 0.0 if has_turn.is_set() else 0.01

        async def fail():
            while len(waiting) < 2:
                await asyncio.sleep(0.001)
            raise ValueError

        async def action():
            await asyncio.gather(aonce("call", partial(client.asend, "effect")), client.asend("plain"), fail())

        monkeypatch.setattr(quotas, "reserve", lambda *args: quotas.Turn(True, 0.01, 0.01, 0, 0))
        monkeypatch.setattr(quotas, "postponed", postponed)
        assert outcome_of(submit(slots, action, tasks.act_async)) is Retried
        has_turn.set()

        wait_until(Effect.objects.filter(status="happened").exists)
        assert client.calls == ["effect"]

    def test_a_shared_coroutine_keeps_working_if_no_acquire_was_waiting(self, slots, caplog):
        client, has_ended, leftovers = Client(Quota("api", "1000/s")), threading.Event(), []

        async def send_later():
            await asyncio.to_thread(has_ended.wait, PATIENCE_SECONDS)
            await client.asend(1)

        async def action():
            leftovers.append(asyncio.create_task(send_later()))
            await client.asend(0)
            raise ValueError

        ended(submit(slots, action, tasks.act_async))
        has_ended.set()

        wait_until(leftovers[0].done)
        assert client.calls == [0, 1]
        assert ["may repeat its call" in each for each in warnings(caplog)] == [True]


class TestShutdown:
    @every_style
    def test_a_job_that_waits_for_its_first_turn_is_released(self, slots, turns, style):
        client = Client(booked(max_wait="1d"))
        job = start(slots, style, client)
        wait_until(lambda: turns)

        slots.announce_stop(time.monotonic() + 86_400)

        assert (outcome_of(job), client.calls) == (Released, [])

    @pytest.mark.parametrize("style", [loop, loop_with_bare_except, collect], ids=name_of)
    def test_so_is_one_whose_later_turns_come_too_late(self, slots, style):
        client = Client(Quota("api", "24/day"))
        job = start(slots, style, client)
        wait_until(lambda: client.calls)

        slots.announce_stop(time.monotonic() + 600)

        assert (outcome_of(job), len(client.calls)) == (Released, 1)

    @pytest.mark.parametrize("style", [pool, own_event_loop, collect, threads], ids=name_of)
    def test_so_is_one_that_loses_a_single_interruption_in_a_future(self, slots, style):
        client = Client(Quota("api", "24/day", burst=len(CALLS) - 1))
        job = start(slots, style, client)
        wait_until(lambda: client.calls)

        slots.announce_stop(time.monotonic() + 600)

        assert (outcome_of(job), len(client.calls)) == (Released, len(CALLS) - 1)

    def test_a_first_acquire_without_max_wait_may_finish(self, slots):
        client = Client(Quota("api", "20/s", max_wait=None))
        client.quota.acquire(4)
        slots.announce_stop(time.monotonic() + 600)

        assert (outcome_of(start(slots, gather, client)), sorted(client.calls)) == (Succeeded, [*CALLS])

    def test_a_sync_task_that_catches_the_interruption_fails_unless_it_dismisses_it(self, slots):
        quota = booked(max_wait="1d")
        slots.announce_stop(time.monotonic() + 600)

        def action(dismisses):
            try:
                quota.acquire()
            except Interrupted as interruption:
                if dismisses:
                    interruption.dismiss()

        assert [outcome_of(submit(slots, partial(action, each))) for each in (True, False)] == [Succeeded, Failed]


class TestWarnings:
    @pytest.mark.parametrize(("max_wait", "count"), [(60, 1), ("1d", 0), (None, 0)])
    def test_a_second_quota_that_waits_beyond_its_max_wait(self, slots, caplog, max_wait, count):
        scarce = booked(max_wait=max_wait)
        slots.announce_stop(time.monotonic() + 600)

        for name in ("a", "b"):
            ended(submit(slots, lambda name=name: [Quota(name, "600/m").acquire(), scarce.acquire()]))

        assert ["'api'" in each and "furthest apart" in each for each in warnings(caplog)] == [True] * count

    def test_a_worker_notices_that_its_slots_are_waiting(self, slots, caplog, monkeypatch):
        monkeypatch.setattr(quota_warnings, "FULL_SECONDS", 0.0)
        monitor = SlotMonitor(slots, pytest.fail)
        job = submit(slots, booked(max_wait=None).acquire)

        [warning] = wait_until(lambda: monitor.check() or warnings(caplog))

        assert "'api'" in warning and "max_running" in warning
        slots.announce_stop(0.0)
        ended(job)

    @pytest.mark.parametrize(
        ("waiting", "every", "waited", "seconds", "count"),
        [
            pytest.param(4, 1, 3, 29, 0, id="not for long"),
            pytest.param(4, 1, 3, 300, 1, id="always"),
            pytest.param(4, 1, 3, 3_700, 2, id="for over an hour"),
            pytest.param(4, 6, 3, 40, 1, id="with calls in between"),
            pytest.param(3, 1, 3, 300, 0, id="a slot is left"),
            pytest.param(4, 1, 0, 300, 0, id="short waits"),
            pytest.param(4, 20, 600, 300, 0, id="long work in between"),
        ],
    )
    def test_slots_count_as_full_if_all_keep_waiting(self, clock, caplog, waiting, every, waited, seconds, count):
        detector, attempts = quota_warnings.FullSlotsDetector(4), [Client(None) for _ in range(4)]

        for second in range(seconds):
            for attempt in attempts[:waiting] if second % every == 0 else ():
                quota_warnings.note_wait(attempt, "api", waited, 0.1)
            clock.now += 1
            detector.check([*attempts, None])

        assert len(warnings(caplog)) == count
