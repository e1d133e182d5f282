"""What wakes a sleeping control loop."""

import fcntl
import os
import resource
import subprocess
import sys
import threading
from contextlib import suppress

import pytest

from django_pgqueue.worker.child.supervisor_link import WakePipe
from django_pgqueue.worker.ipc.protocol import SCAN, WAKE
from django_pgqueue.worker.ipc.wakeup import Wakeup
from tests.support.repository.documents import ROOT


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    yield reader, writer
    for descriptor in (reader, writer):
        with suppress(OSError):
            os.close(descriptor)


def waiting(wakeup, *descriptors):
    """Start a thread that waits on *wakeup*. The event is set when the wait ends."""
    is_over = threading.Event()

    def wait():
        wakeup.wait(60, descriptors)
        is_over.set()

    threading.Thread(target=wait, daemon=True).start()
    return is_over


def test_wakeup_before_the_wait_is_not_lost():
    """The loop has decided to sleep but is not sleeping yet."""
    wakeup = Wakeup()
    for _ in range(100_000):  # more than a pipe holds
        wakeup.wake()

    assert waiting(wakeup).wait(30)


def test_readable_descriptor_ends_the_wait_and_is_not_consumed(pipe):
    reader, writer = pipe
    wakeup = Wakeup()
    os.write(writer, WAKE)
    wakeup.wake()

    assert wakeup.wait(60, [reader]) == [reader]
    assert wakeup.wait(60, [reader]) == [reader]
    assert os.read(reader, 10) == WAKE
    assert wakeup.wait(0, [reader]) == []


def test_high_descriptor_numbers_work(pipe):
    """Async tasks may have a thousand sockets open when the connection to the database is opened anew."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2_048), hard))
    reader, writer = pipe
    beyond_select = fcntl.fcntl(reader, fcntl.F_DUPFD, 1_500)
    try:
        os.write(writer, WAKE)

        assert Wakeup().wait(60, [beyond_select]) == [beyond_select]
    finally:
        os.close(beyond_select)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


WAKES_DURING_EXIT = """
import atexit, os

atexit.register(lambda: print(os.write(wakeup.writer, b"!")))  # The first hook runs last.

from django_pgqueue.worker.ipc.wakeup import Wakeup

wakeup = Wakeup()
"""


@pytest.mark.system
def test_the_pipe_stays_open_during_exit_hooks():
    """A command of the supervisor or a signal can arrive at any time."""
    result = subprocess.run([sys.executable, "-c", WAKES_DURING_EXIT], cwd=ROOT, capture_output=True, text=True)

    assert (result.stderr, result.stdout) == ("", "1\n")


def test_supervisor_messages_are_read_once(pipe):
    reader, writer = pipe
    wake_pipe = WakePipe(reader)
    os.write(writer, WAKE + SCAN)

    assert wake_pipe.read() == WAKE + SCAN
    assert wake_pipe.read() == b""


def test_dead_supervisor_does_not_keep_the_loop_awake(pipe):
    """The child still has tasks to finish, and would busy-loop while it waits for them."""
    reader, writer = pipe
    wake_pipe = WakePipe(reader)
    os.close(writer)
    assert Wakeup().wait(60, wake_pipe.descriptors) == [reader]

    wake_pipe.read()

    assert wake_pipe.descriptors == []
