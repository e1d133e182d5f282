"""When a child counts as out of descriptors or threads. `tests.faults.test_leaking_tasks` has real leaks."""

import errno
import os
import socket
import threading

import psycopg
import pytest

from django_pgqueue.worker import system
from django_pgqueue.worker.slots.exhaustion import NO_DESCRIPTORS, NO_THREADS, shortage

NO_FILE = OSError(errno.EMFILE, os.strerror(errno.EMFILE))
ABOUT_DESCRIPTORS = [
    None,
    NO_FILE,
    OSError(f"Multiple exceptions: {NO_FILE}"),
    OSError(errno.EBUSY, "from a name lookup"),
    socket.gaierror(),
    socket.herror(),
    FileNotFoundError(errno.ENOENT, "No usable temporary directory found in []"),
    psycopg.OperationalError(),
]
ABOUT_THREADS = [BlockingIOError(), RuntimeError("can't start new thread")]
OTHERS = [ValueError(), TimeoutError(), FileNotFoundError(), psycopg.errors.DeadlockDetected()]

each_error = pytest.mark.parametrize("error", [*ABOUT_DESCRIPTORS, *ABOUT_THREADS, *OTHERS], ids=repr)


@each_error
def test_a_healthy_process_lacks_nothing(error):
    assert shortage(error) == ""


@each_error
def test_a_lack_of_descriptors_excuses_only_errors_that_it_can_cause(monkeypatch, error):
    monkeypatch.setattr(system, "open_file_limit", lambda: 16)

    assert shortage(error) == (NO_DESCRIPTORS if error in ABOUT_DESCRIPTORS else "")


@each_error
def test_a_lack_of_threads_excuses_only_errors_that_it_can_cause(monkeypatch, error):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)

    assert shortage(error) == (NO_THREADS if error in ABOUT_THREADS else "")
