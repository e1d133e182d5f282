"""The backport django-tasks has signals of its own, which the backend doesn't send."""

import sys
from functools import partial
from types import SimpleNamespace

import pytest
from django.dispatch import Signal

from django_pgqueue import compat
from tests.support.features.monitoring import findings

pytestmark = pytest.mark.django_db(transaction=True)

SIGNALS = ("task_enqueued", "task_started", "task_finished")


def alert(**signal):
    pass


@pytest.fixture
def backport(monkeypatch):
    """The backport's signals, with only its own receivers, as in a project that has it through Wagtail."""

    def log(**signal):
        pass

    log.__module__ = "django_tasks.signals"
    module = SimpleNamespace(**{name: Signal() for name in SIGNALS})
    for signal in vars(module).values():
        signal.connect(log, weak=False)
    monkeypatch.setitem(sys.modules, log.__module__, module)
    return module


def test_receivers_of_each_signal_are_reported(backport):
    for signal in vars(backport).values():
        signal.connect(alert)
    backport.task_started.connect(partial(alert), weak=False)

    text = findings()["backport_receivers"].text

    assert all(f"{__name__}.alert ({name})" in text for name in SIGNALS) and "functools.partial" in text


def test_the_backports_own_receivers_and_those_of_both_signals_are_not_reported(backport):
    def record(**signal):
        pass

    backport.task_finished.connect(record)
    compat.task_finished.connect(record)
    try:
        assert "backport_receivers" not in findings()
    finally:
        compat.task_finished.disconnect(record)
