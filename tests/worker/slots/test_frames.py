"""Reading the stack of another thread."""

import threading
from concurrent.futures import ThreadPoolExecutor
from inspect import unwrap

from asgiref.local import Local
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import Atomic

from django_pgqueue.execution.connections.leftover_generators import patch_atomic_exit
from django_pgqueue.execution.thread_holds import wait_while_held
from django_pgqueue.worker.slots import interruption
from django_pgqueue.worker.slots.frames import frames_of


def test_a_thread_that_is_not_running_has_no_frames():
    assert frames_of(threading.Thread()) == []


def test_the_functions_that_decide_on_safe_points_exist():
    """Frames are recognized by name, so renaming a function would silently remove its protection."""
    patch_atomic_exit()
    unsafe = (ThreadPoolExecutor.submit, Atomic.__enter__, unwrap(Atomic.__exit__), Atomic.__exit__)
    unsafe += tuple(getattr(type(Local()), name) for name in ("__getattr__", "__setattr__", "__delattr__"))
    safe = (wait_while_held, BaseDatabaseWrapper.run_and_clear_commit_hooks)

    assert {each.__code__.co_qualname for each in unsafe} == set(interruption._UNSAFE_FUNCTIONS)
    assert {each.__code__.co_qualname for each in safe} == set(interruption._SAFE_FUNCTIONS)
