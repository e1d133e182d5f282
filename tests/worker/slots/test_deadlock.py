"""In a child where a task was interrupted, jobs that wait for a lock for ever are told from those that take long."""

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

from django_pgqueue.worker.slots import deadlock
from django_pgqueue.worker.slots.deadlock import DeadlockDetector
from tests.support.helpers import PATIENCE_SECONDS, wait_until

pytestmark = pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="only Linux says what a thread waits for")

GRACE = 25.0
JOB = SimpleNamespace(code=None, row=SimpleNamespace(id=1, task_path="app.tasks.some"))


class Job:
    """A job that calls *wait* in a slot's thread, until *let_go* is called."""

    def __init__(self, wait, let_go):
        self.let_go = let_go
        self.thread = threading.Thread(target=wait, name="pgqueue-slot-1", daemon=True)
        self.thread.start()
        self.sleeps()

    def sleeps(self):
        """Return as soon as the thread waits."""
        status = Path(f"/proc/self/task/{self.thread.native_id}/status")
        seen = []

        def stands():
            seen.append([line for line in status.read_text().splitlines() if "State" in line or "ctxt" in line])
            time.sleep(0.01)
            return len(seen) > 5 and all(found == seen[-1] for found in seen[-5:]) and "sleeping" in seen[-1][0]

        wait_until(stands, "the job to wait")


def wait_for_lock():
    lock = threading.Lock()
    lock.acquire()
    return Job(lambda: lock.acquire() and lock.release(), lock.release)


def wait_for_item():
    """This is how a task waits for a pool of clients of which none was given back."""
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
def watch(monkeypatch):
    """A watch in a suspect child, on a clock that moves a second with each look."""
    moments = iter(range(1_000_000))
    monkeypatch.setattr(deadlock, "time", SimpleNamespace(monotonic=lambda: float(next(moments))))
    watch = DeadlockDetector(GRACE)
    assert watch.begin(is_suspect=True)
    return watch


@pytest.mark.parametrize("begin", [wait_for_lock, wait_for_item])
def test_a_job_that_only_waits_for_a_lock_is_given_up_after_the_grace_period(watch, begin):
    job = begin()

    looks = [watch.check([JOB]) for _ in range(40)]

    job.let_go()
    job.thread.join(PATIENCE_SECONDS)
    assert looks.count(True) == 1
    assert looks.index(True) > GRACE - 1


@pytest.mark.parametrize("function", ["futex_wait_queue_me", "futex_wait_queue", "futex_do_wait", "__futex_wait"])
def test_a_wait_for_a_lock_is_known_by_each_name_that_kernels_have_for_it(watch, monkeypatch, function):
    job = wait_for_lock()
    read_text = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path: function if path.name == "wchan" else read_text(path))

    looks = [watch.check([JOB]) for _ in range(40)]

    job.let_go()
    job.thread.join(PATIENCE_SECONDS)
    assert any(looks)


@pytest.mark.parametrize("begin", [read_pipe, poll_pipe, run_process, run_async_code])
def test_a_job_that_waits_for_anything_else_may_take_as_long_as_it_needs(watch, begin):
    """So may a job beside it that waits for a lock, because the first may have taken it, and release it later."""
    job, other = begin(), wait_for_lock()

    looks = [watch.check([JOB, JOB]) for _ in range(100)]

    for each in (job, other):
        each.let_go()
        each.thread.join(PATIENCE_SECONDS)
    assert not any(looks)


def test_a_child_that_is_not_suspect_is_not_watched():
    job = wait_for_lock()
    watch = DeadlockDetector(0.0)

    assert not watch.begin(is_suspect=False)
    assert not any(watch.check([JOB]) for _ in range(10))

    job.let_go()
