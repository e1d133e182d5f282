"""Logging outcomes and sending ``task_finished``, with receivers that misbehave."""

import logging
import threading
from types import SimpleNamespace

import pytest
from django.tasks.signals import task_finished
from django.utils import translation

from django_pgqueue.execution import reporting
from django_pgqueue.models import Job
from django_pgqueue.worker import threads
from django_pgqueue.worker.child.task_signals import OutcomeReporter
from django_pgqueue.worker.threads import SerialThread
from tests.support.helpers import PATIENCE_SECONDS, receiving, wait_until
from tests.support.jobs import make_job


def always():
    return True


@pytest.fixture
def running():
    """Return a started thread."""
    started = SerialThread("test", lambda error, call: None)
    started.start()
    yield started
    assert started.finish(always)


def call_and_wait(running, receiver):
    """Queue *receiver* and wait until it has been called."""
    called = threading.Event()

    def call():
        try:
            receiver()
        finally:
            called.set()

    running.add([(call,)])
    assert called.wait(PATIENCE_SECONDS)


@pytest.mark.parametrize("error", [ValueError, SystemExit, KeyboardInterrupt])
def test_raising_receiver_does_not_stop_later_ones(running, error):
    def broken():
        raise error

    received = []
    call_and_wait(running, broken)
    call_and_wait(running, lambda: received.append("still here"))

    assert received == ["still here"]


def test_activated_language_does_not_leak_to_the_next_receiver(running):
    languages = []
    call_and_wait(running, lambda: translation.activate("de"))
    call_and_wait(running, lambda: languages.append(translation.get_language()))

    assert languages == ["en-us"]


def test_is_backlogged(running, monkeypatch):
    monkeypatch.setattr(threads, "BACKLOG_THRESHOLD", 3)
    may_continue = threading.Event()
    call_and_wait(running, lambda: None)
    assert not running.is_backlogged

    for _ in range(4):
        running.add([(may_continue.wait,)])

    assert running.is_backlogged
    may_continue.set()


@pytest.fixture
def stuck(monkeypatch):
    """Yield a reporter whose receiver blocks until the test ends, with the outcomes logged and received."""
    may_return = threading.Event()
    written, received = [], []

    def receive(attempted, outcome):
        received.append(outcome)
        may_return.wait(PATIENCE_SECONDS)

    monkeypatch.setattr(reporting, "send_task_finished", receive)
    monkeypatch.setattr(reporting, "log", lambda attempted, outcome: written.append(outcome))
    reporter = OutcomeReporter("default")
    with reporter.log.writing(always):
        reporter.start()
        yield SimpleNamespace(reporter=reporter, written=written, received=received)
        may_return.set()
        reporter.stop(always)


def test_blocked_receiver_does_not_delay_the_log(stuck):
    stuck.reporter.report([(None, 1), (None, 2)])
    stuck.reporter.report([(None, 3)])

    wait_until(lambda: stuck.written == [1, 2, 3], "all lines")


def test_hung_receiver_stops_holding_back_claims(stuck, monkeypatch, caplog):
    """It would otherwise stop the queue or exhaust memory."""
    monkeypatch.setattr(threads, "BACKLOG_THRESHOLD", 3)
    stuck.reporter.report([(None, number) for number in range(4)])
    wait_until(lambda: stuck.received == [0], "the first call")
    assert stuck.reporter.is_backlogged
    wait_until(lambda: len(stuck.written) == 4, "the first lines")

    monkeypatch.setattr(threads, "HUNG_AFTER_SECONDS", 0.0)
    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        stuck.reporter.report([(None, 4)])
        stuck.reporter.report([(None, 5)])
        wait_until(lambda: len(stuck.written) == 6, "all lines")

    assert not stuck.reporter.is_backlogged
    assert stuck.reporter._receivers.dropped == 2
    assert [record.message for record in caplog.records] == [
        "The receivers of task_finished are 3 signals behind, so this process claims no jobs until they catch up. Move "
        "slow work from receivers and log handlers into tasks.",
        "A task_finished receiver has been running for more than 0 s. Until it returns, further signals may be "
        "dropped.",
    ]


@pytest.mark.django_db
def test_a_recovered_job_is_signalled_only_while_it_is_a_dead_letter_of_a_known_backend():
    unchanged, requeued, discarded = (make_job("failed", task_path="tests.support.app.tasks.add").pk for _ in range(3))
    Job.objects.filter(pk=requeued).requeue()
    Job.objects.filter(pk=discarded).discard()
    signalled = []

    with receiving(task_finished, lambda task_result, **kwargs: signalled.append(task_result.id)):
        for job_id in (unchanged, requeued, discarded):
            reporting.send_task_finished_for_dead_letter(job_id, "default")
        reporting.send_task_finished_for_dead_letter(unchanged, "removed")

    assert signalled == [str(unchanged)]
