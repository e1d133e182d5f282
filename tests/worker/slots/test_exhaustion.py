"""When a child counts as out of descriptors or threads. `tests.faults.test_leaking_tasks` has real leaks."""

import threading

import psycopg
import pytest

from django_pgqueue.worker import system
from django_pgqueue.worker.slots.exhaustion import NO_DESCRIPTORS, NO_THREADS, shortage

NO_THREAD = RuntimeError("can't start new thread")
ERRORS = [None, ValueError(), OSError(), psycopg.OperationalError(), BlockingIOError(), NO_THREAD]


@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_a_healthy_process_lacks_nothing(error):
    assert shortage(error) == ""


@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_a_lack_of_descriptors_excuses_only_errors_that_it_can_cause(monkeypatch, error):
    monkeypatch.setattr(system, "open_file_limit", lambda: 16)

    assert shortage(error) == ("" if isinstance(error, ValueError | RuntimeError) else NO_DESCRIPTORS)


@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_a_lack_of_threads_excuses_only_errors_that_it_can_cause(monkeypatch, error):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)

    assert shortage(error) == (NO_THREADS if isinstance(error, BlockingIOError | RuntimeError) else "")
