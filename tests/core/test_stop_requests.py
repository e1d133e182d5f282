"""One request to stop can arrive as several signals."""

from signal import SIGINT, SIGTERM
from types import SimpleNamespace

import pytest

from django_pgqueue.management.reloader import Reloader
from django_pgqueue.worker.supervisor.os_signals import ShutdownSignals

pytestmark = pytest.mark.parametrize(
    ("numbers", "count"),
    [
        ([SIGTERM, SIGTERM], 1),
        ([SIGINT, SIGTERM], 1),
        ([SIGINT, SIGINT], 2),
        ([SIGTERM, SIGINT], 2),
        ([SIGTERM, SIGTERM, SIGTERM], 2),
    ],
)


def deliver(numbers, receiver, clock):
    for number in numbers:
        receiver._on_signal(number, None)
        clock.now += 0.6


def test_a_sigterm_within_a_second_is_the_same_request(clock, numbers, count):
    signals = ShutdownSignals()
    signals.is_supervised = True

    deliver(numbers, signals, clock)

    assert signals.count == count


def test_the_reloader_forwards_each_request_so_that_it_counts(clock, numbers, count):
    reloader, sent = Reloader(), []
    reloader._worker = SimpleNamespace(send_signal=sent.append, terminate=lambda: sent.append(SIGTERM))

    deliver(numbers, reloader, clock)

    assert sent == [SIGTERM, SIGINT][:count]
