"""Other threads, such as the watchdog, outlive a child's event loop."""

import threading

import pytest

from django_pgqueue.worker.slots.blocked_loop import BlockDetector
from django_pgqueue.worker.slots.event_loop import EventLoop
from django_pgqueue.worker.slots.monitor import MAX_BLOCKED_SECONDS, SlotMonitor
from tests.support.helpers import PATIENCE_SECONDS


@pytest.fixture(autouse=True)
def _stop_waits(monkeypatch):
    monkeypatch.setattr("django_pgqueue.worker.slots.event_loop.STOP_SECONDS", PATIENCE_SECONDS)


@pytest.fixture
def loop():
    loop = EventLoop(lambda loop: None, on_error=lambda: None)
    yield loop
    loop.stop()


@pytest.mark.django_db(transaction=True)
def test_the_watchdog_does_not_take_a_stopped_loop_for_a_blocked_one(make_slots, clock, caplog):
    slots, replaced = make_slots(2), []
    monitor = SlotMonitor(slots, lambda: replaced.append(1))
    slots.event_loop.loop()

    slots.stop()
    for _ in range(int(MAX_BLOCKED_SECONDS) + 2):
        clock.now += 1
        monitor.check(takes_jobs=False)

    assert not (caplog.messages or replaced or slots.claim_table.vital("blocked_since"))


def test_a_late_call_does_not_start_the_loop(loop):
    loop.stop()

    loop.call_soon(print)

    assert loop.thread_id is None


def test_a_call_is_dropped_if_the_loop_stops_just_before_it_is_woken(loop):
    inner, calls = loop.loop(), []

    def stop_first(*args, **kwargs):
        del inner.call_soon_threadsafe
        loop.stop()
        inner.call_soon_threadsafe(*args, **kwargs)

    inner.call_soon_threadsafe = stop_first

    loop.call_soon(calls.append, 1)

    assert inner.is_closed() and not calls


def test_a_block_is_not_reported_if_the_loop_stops_during_the_check(loop, clock, caplog):
    may_continue = threading.Event()
    loop.call_soon(may_continue.wait, PATIENCE_SECONDS)

    def running_jobs():
        may_continue.set()
        loop.stop()
        return []

    detector = BlockDetector(loop, running_jobs, slots=2)

    for _ in range(3):
        clock.now += 1
        detector.check()

    assert may_continue.is_set() and not caplog.messages
