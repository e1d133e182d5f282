"""What is said of attempts that have ended, and by receivers that misbehave."""

import logging
import threading
from types import SimpleNamespace

import pytest
from django.utils import translation

from django_pgqueue.execution import attempt
from django_pgqueue.worker import call_thread
from django_pgqueue.worker.call_thread import CallThread
from django_pgqueue.worker.child.task_signals import OutcomeReporter
from tests.support.helpers import PATIENCE_SECONDS, wait_until


def always():
    return True


@pytest.fixture
def running():
    """Return a started thread."""
    started = CallThread("test", lambda error, call: None)
    started.start()
    yield started
    assert started.finish(always)


def call_and_wait(running, receiver):
    """Have *receiver* called, and return once it was."""
    called = threading.Event()

    def call():
        try:
            receiver()
        finally:
            called.set()

    running.add([(call,)])
    assert called.wait(PATIENCE_SECONDS)


@pytest.mark.parametrize("error", [ValueError, SystemExit, KeyboardInterrupt])
def test_a_receiver_that_raises_whatever_it_is_does_not_silence_those_after_it(running, error):
    def broken():
        raise error

    received = []
    call_and_wait(running, broken)
    call_and_wait(running, lambda: received.append("still here"))

    assert received == ["still here"]


def test_a_language_that_a_receiver_activates_does_not_reach_the_next_one(running):
    languages = []
    call_and_wait(running, lambda: translation.activate("de"))
    call_and_wait(running, lambda: languages.append(translation.get_language()))

    assert languages == ["en-us"]


def test_it_says_when_it_is_far_behind(running, monkeypatch):
    monkeypatch.setattr(call_thread, "BACKLOG_THRESHOLD", 3)
    may_continue = threading.Event()
    call_and_wait(running, lambda: None)
    assert not running.is_backlogged

    for _ in range(4):
        running.add([(may_continue.wait,)])

    assert running.is_backlogged
    may_continue.set()


@pytest.fixture
def stuck(monkeypatch):
    """An announcer with a receiver that returns only at the end of the test, and the log lines that it has written."""
    may_return = threading.Event()
    written, received = [], []

    def receive(attempted, outcome):
        received.append(outcome)
        may_return.wait(PATIENCE_SECONDS)

    monkeypatch.setattr(attempt, "send_task_finished", receive)
    monkeypatch.setattr(attempt, "log", lambda attempted, outcome: written.append(outcome))
    reporter = OutcomeReporter("default")
    with reporter.log.writing(always):
        reporter.start()
        yield SimpleNamespace(reporter=reporter, written=written, received=received)
        may_return.set()
        reporter.stop(always)


def test_a_receiver_that_does_not_return_keeps_no_line_from_the_log(stuck):
    stuck.reporter.report([(None, 1), (None, 2)])
    stuck.reporter.report([(None, 3)])

    wait_until(lambda: stuck.written == [1, 2, 3], "all lines")


def test_a_receiver_that_does_not_return_is_waited_for_only_so_long(stuck, monkeypatch, caplog):
    """A mail server that accepts connections and is silent would stop the queue, or fill the memory."""
    monkeypatch.setattr(call_thread, "BACKLOG_THRESHOLD", 3)
    stuck.reporter.report([(None, number) for number in range(4)])
    wait_until(lambda: stuck.received == [0], "the first call")
    assert stuck.reporter.is_backlogged
    wait_until(lambda: len(stuck.written) == 4, "the first lines")

    monkeypatch.setattr(call_thread, "HUNG_AFTER_SECONDS", 0.0)
    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        stuck.reporter.report([(None, 4)])
        stuck.reporter.report([(None, 5)])
        wait_until(lambda: len(stuck.written) == 6, "all lines")

    assert not stuck.reporter.is_backlogged
    assert stuck.reporter._receivers.dropped == 2
    assert [record.message for record in caplog.records] == [
        "A task_finished receiver has been running for more than 0 s. It may be Django's own, which logs failed tasks "
        "and can send email. Until it returns, further signals may be dropped."
    ]
