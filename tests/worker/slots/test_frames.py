"""Reading the stack of another thread."""

import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from inspect import unwrap

import pytest
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import Atomic

from django_pgqueue.execution.connections.leftover_generators import patch_atomic_exit
from django_pgqueue.execution.thread_holds import wait_while_held
from django_pgqueue.worker.slots import interruption
from django_pgqueue.worker.slots.frames import frames_of
from tests.support.helpers import PATIENCE_SECONDS

# With some of these thresholds, a collection is due while Python lists the frames.
READ_BESIDE_GARBAGE = """
import gc, threading
from django_pgqueue.worker.slots.frames import frames_of

for threshold in range(1, 30):
    for _ in range(20):  # The frame of each new thread takes an allocation.
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    gc.collect(0)
    gc.set_threshold(threshold)
    cycle = [threading.local()]
    cycle.append(cycle)
    del cycle
    assert frames_of(threading.current_thread())
"""


@pytest.mark.system
@pytest.mark.versions
def test_a_garbage_collection_does_not_deadlock_the_process():
    process = subprocess.run([sys.executable, "-c", READ_BESIDE_GARBAGE], timeout=PATIENCE_SECONDS)

    assert process.returncode == 0


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_garbage_collector_stays_as_the_project_has_set_it(request, is_enabled):
    request.addfinalizer(gc.enable)
    if not is_enabled:
        gc.disable()

    frames_of(threading.current_thread())

    assert gc.isenabled() == is_enabled


def test_a_thread_that_is_not_running_has_no_frames():
    assert frames_of(threading.Thread()) == []


def test_the_functions_that_decide_on_safe_points_exist():
    """Frames are recognized by name, so renaming a function would silently remove its protection."""
    patch_atomic_exit()
    unsafe = (ThreadPoolExecutor.submit, Atomic.__enter__, unwrap(Atomic.__exit__), Atomic.__exit__)
    safe = (wait_while_held, BaseDatabaseWrapper.run_and_clear_commit_hooks)

    assert {each.__code__.co_qualname for each in unsafe} == set(interruption._UNSAFE_FUNCTIONS)
    assert {each.__code__.co_qualname for each in safe} == set(interruption._SAFE_FUNCTIONS)
