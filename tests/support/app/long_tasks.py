"""Tasks that hang or run for a long time in different ways."""

import asyncio
import ctypes
import os
import threading
import time

from asgiref.sync import sync_to_async
from django.db import connection

from django_pgqueue import task
from django_pgqueue.exceptions import Interruption

from .models import Mark

_LIBC = ctypes.PyDLL(None)  # Its functions don't release the GIL.


def _mark(note):
    Mark.objects.create(note=note, made_by=str(os.getpid()))


def _compute():
    """Hold the GIL for a millisecond, as a computation would, but leave the CPU to other tests."""
    _LIBC.usleep(1_000)


@task(timeout=1, max_attempts=2, backoff=0)
def loop_for_ever(note):
    _mark(note)
    while True:
        _compute()


@task(timeout=1, max_attempts=2, backoff=0)
def query_for_ever(note):
    _mark(note)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(6000)")


@task(timeout=1, max_attempts=1)
def time_out_once(note):
    query_for_ever.func(note)


@task(timeout=1, max_attempts=2, backoff=0)
async def sleep_for_ever(note):
    await Mark.objects.acreate(note=note)
    await asyncio.Event().wait()


@task(timeout=1, max_attempts=2, backoff=0)
async def query_for_ever_async(note):
    """Block in the sync_to_async() thread, as async queryset methods do."""
    await sync_to_async(query_for_ever.func)(note)


@task(timeout=1, max_attempts=2, backoff=0)
def clean_up_and_return(note):
    """Catch the interruption and return normally."""
    try:
        while True:
            pass
    except Interruption as interruption:
        interruption.dismiss()
        return f"{note}: {interruption}"


@task(timeout=1, max_attempts=1)
def wait_in_c(note, seconds):
    """Block in C code, where an exception can't be delivered to the thread."""
    _mark(note)
    time.sleep(seconds)


@task(timeout=1, max_attempts=1)
def hold_the_gil(note, seconds):
    """Block without releasing the GIL, which stops all other threads in the process."""
    _mark(note)
    _LIBC.sleep(seconds)


@task
def hold_the_gil_without_a_limit(note, seconds):
    _mark(note)
    _LIBC.sleep(seconds)


@task
def loop_for(note, seconds):
    _mark(note)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        _compute()


@task
async def block_the_event_loop_for(note, seconds):
    await Mark.objects.acreate(note=note)
    time.sleep(seconds)


@task(max_attempts=1)
def wedge_the_control_loop(note):
    """Simulate a bug that makes the next iteration of the child's loop hang."""
    _mark(note)
    if Mark.objects.filter(note=note).count() == 1:
        from django_pgqueue.worker.child.loop import ControlLoop

        ControlLoop.run_once = lambda self: threading.Event().wait()
        threading.Event().wait()


@task
def take_memory(note, megabytes):
    _mark(note)
    kept.append(bytearray(os.urandom(1_000)) * (megabytes * 1_000))


kept: list[bytearray] = []


@task(max_attempts=5)
def loop_until_interrupted(note):
    """Loop without a timeout, until an operator or the worker interrupts the task."""
    _mark(note)
    try:
        while True:
            pass
    except Interruption as interruption:
        _mark(f"{note}: {type(interruption).__name__}")
        raise
