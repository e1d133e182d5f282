"""Waiting for descriptors, also in a process that a CPU limiter stops."""

import socket
import time
from contextlib import ExitStack
from itertools import chain, repeat
from types import SimpleNamespace

import pytest

from django_pgqueue.core import system
from django_pgqueue.worker.ipc.wakeup import Wakeup
from tests.support.helpers import InThread

HOUR = 3_600


@pytest.fixture
def sockets():
    with ExitStack() as stack:
        yield [stack.enter_context(each) for each in socket.socketpair()]


@pytest.fixture
def set_clock(monkeypatch):
    """Shorten the steps, and return a function that replaces the clock that they read."""
    monkeypatch.setattr(system, "POLL_STEP_SECONDS", 0.001)
    return lambda read: monkeypatch.setattr(system, "time", SimpleNamespace(monotonic=read))


@pytest.mark.parametrize("stopped_seconds", [HOUR, 2 * HOUR])
def test_the_time_for_which_a_process_was_stopped_counts_toward_its_wait(set_clock, stopped_seconds):
    """The supervisor, its listener and a child's control loop all sleep in a `Wakeup`."""
    set_clock(chain([0], repeat(stopped_seconds)).__next__)
    wakeup = Wakeup()

    waiting = InThread(lambda: wakeup.wait(HOUR))

    try:
        assert waiting.result() == []
    finally:
        wakeup.wake()


def test_a_wait_of_many_steps_does_not_end_early(set_clock, sockets):
    set_clock(time.monotonic)
    start = time.monotonic()

    assert system.wait_until_ready([sockets[0].fileno()], 0.02) == []

    assert time.monotonic() - start >= 0.02


def test_input_ends_a_wait_in_a_later_step(set_clock, sockets):
    def readings():
        yield from [0, 1, 2]
        sockets[1].send(b"!")
        yield 3

    set_clock(readings().__next__)

    assert system.wait_until_ready([sockets[0].fileno()], HOUR) == [sockets[0].fileno()]
