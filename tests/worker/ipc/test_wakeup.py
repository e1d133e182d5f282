"""What ends the sleep of a control loop."""

import fcntl
import os
import resource
import threading
from contextlib import suppress

import pytest

from django_pgqueue.worker.child.supervisor_link import WakePipe
from django_pgqueue.worker.ipc.protocol import SCAN, WAKE
from django_pgqueue.worker.ipc.wakeup import Wakeup


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    yield reader, writer
    for descriptor in (reader, writer):
        with suppress(OSError):
            os.close(descriptor)


def waiting(alarm, *descriptors):
    """Let a thread wait by *alarm*; the event is set when that is over."""
    is_over = threading.Event()

    def wait():
        alarm.wait(60, descriptors)
        is_over.set()

    threading.Thread(target=wait, daemon=True).start()
    return is_over


def test_a_ring_that_comes_before_the_wait_is_not_lost():
    """The loop has decided to sleep, and has not begun to."""
    alarm = Wakeup()
    for _ in range(100_000):  # more than a pipe holds
        alarm.wake()

    assert waiting(alarm).wait(30)


def test_what_can_be_read_ends_the_wait_and_is_left_there(pipe):
    reader, writer = pipe
    alarm = Wakeup()
    os.write(writer, WAKE)
    alarm.wake()

    assert alarm.wait(60, [reader]) == [reader]
    assert alarm.wait(60, [reader]) == [reader]
    assert os.read(reader, 10) == WAKE
    assert alarm.wait(0, [reader]) == []


def test_a_descriptor_may_have_any_number(pipe):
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


def test_the_supervisor_s_words_are_heard_once(pipe):
    reader, writer = pipe
    wake_pipe = WakePipe(reader)
    os.write(writer, WAKE + SCAN)

    assert wake_pipe.read() == WAKE + SCAN
    assert wake_pipe.read() == b""


def test_a_supervisor_that_is_dead_does_not_keep_the_loop_awake(pipe):
    """The child has tasks to finish, and would use all of a processor for that."""
    reader, writer = pipe
    wake_pipe = WakePipe(reader)
    os.close(writer)
    assert Wakeup().wait(60, wake_pipe.descriptors) == [reader]

    wake_pipe.read()

    assert wake_pipe.descriptors == []
