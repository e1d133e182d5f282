"""After an interruption, a child distinguishes deadlocked jobs from long-running ones."""

import asyncio
import os
import queue
import select
import subprocess
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync

from django_pgqueue.worker.slots.stopping import deadlock
from django_pgqueue.worker.slots.stopping.deadlock import DeadlockDetector
from tests.support.helpers import PATIENCE_SECONDS, wait_until

pytestmark = pytest.mark.linux

GRACE = 25.0
JOB = SimpleNamespace(task_call=None, row=SimpleNamespace(id=1, task_path="app.tasks.some"))


class Job:
    """A job that calls *wait* in a slot's thread until *unblock* is called."""

    def __init__(self, wait, unblock):
        self.unblock = unblock
        self.thread = threading.Thread(target=wait, name="pgqueue-slot-1", daemon=True)
        self.thread.start()
        self.wait_until_blocked()

    def wait_until_blocked(self):
        """Return as soon as the thread waits."""
        status = Path(f"/proc/self/task/{self.thread.native_id}/status")
        seen = []

        def is_blocked():
            seen.append([line for line in status.read_text().splitlines() if "State" in line or "ctxt" in line])
            time.sleep(0.01)
            return len(seen) > 5 and all(found == seen[-1] for found in seen[-5:]) and "sleeping" in seen[-1][0]

        wait_until(is_blocked, "the job to wait")


def wait_for_lock():
    lock = threading.Lock()
    lock.acquire()
    return Job(lambda: lock.acquire() and lock.release(), lock.release)


def wait_for_item():
    """Wait as a task does for an exhausted client pool."""
    items = queue.Queue()
    return Job(items.get, lambda: items.put(None))


def read_pipe():
    reader, writer = os.pipe()
    return Job(lambda: os.read(reader, 1), lambda: os.write(writer, b"!"))


def poll_pipe():
    reader, writer = os.pipe()
    poll = select.poll()
    poll.register(reader, select.POLLIN)
    return Job(poll.poll, lambda: os.write(writer, b"!"))


def run_process():
    here, there = os.pipe()
    return Job(lambda: subprocess.run(["cat"], stdin=here, check=True), lambda: os.close(there))


def run_async_code():
    """The slot's thread waits for a future, and another thread for the network."""
    loops = []

    async def work():
        loops.append((asyncio.get_running_loop(), asyncio.Event()))
        await loops[0][1].wait()

    return Job(async_to_sync(work), lambda: loops[0][0].call_soon_threadsafe(loops[0][1].set))


@pytest.fixture
def detector(monkeypatch):
    """A detector in a suspect child, with a clock that advances one second per check."""
    timestamps = iter(range(1_000_000))
    monkeypatch.setattr(deadlock.clock, "now", lambda: float(next(timestamps)))
    # An earlier test may have left a daemon thread waiting for a socket, which would count as working for a job.
    earlier = set(threading.enumerate())
    own = SimpleNamespace(enumerate=lambda: set(threading.enumerate()) - earlier, main_thread=threading.main_thread)
    monkeypatch.setattr(deadlock, "threading", own)
    return DeadlockDetector(GRACE)


@pytest.mark.parametrize("begin", [wait_for_lock, wait_for_item])
def test_job_blocked_on_a_lock_is_reported_after_the_grace_period(detector, begin):
    job = begin()

    results = [detector.check([JOB]) for _ in range(40)]

    job.unblock()
    job.thread.join(PATIENCE_SECONDS)
    assert results.count(True) == 1
    assert results.index(True) > GRACE - 1


@pytest.mark.parametrize("function", ["futex_wait_queue_me", "futex_wait_queue", "futex_do_wait", "__futex_wait"])
def test_lock_wait_is_recognized_by_every_kernel_function_name(detector, monkeypatch, function):
    job = wait_for_lock()
    read_text = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path: function if path.name == "wchan" else read_text(path))

    results = [detector.check([JOB]) for _ in range(40)]

    job.unblock()
    job.thread.join(PATIENCE_SECONDS)
    assert any(results)


@pytest.mark.parametrize("begin", [read_pipe, poll_pipe, run_process, run_async_code])
def test_job_blocked_on_anything_else_is_never_reported(detector, begin):
    """Nor is a second job that waits for a lock, because the first may hold it and release it later."""
    job, other = begin(), wait_for_lock()

    results = [detector.check([JOB, JOB]) for _ in range(100)]

    for each in (job, other):
        each.unblock()
        each.thread.join(PATIENCE_SECONDS)
    assert not any(results)
