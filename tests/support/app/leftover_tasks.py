"""A task that abandons a coroutine, and tasks during which Python frees that coroutine."""

import asyncio
import gc
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar

from asgiref.sync import sync_to_async
from django.dispatch import Signal
from django.utils import translation

from django_pgqueue import task
from django_pgqueue.execution.current import current

tenant = ContextVar("tenant", default="public")
_abandoned = []


def abandon_a_call(loop, stop):
    """Start a sync call, and *stop* the loop once that has its result, but before its coroutine has resumed."""

    class Executor(ThreadPoolExecutor):
        def submit(self, function):
            future = Future()
            loop.call_soon(finish, future)
            return future

    def finish(future):
        future.set_result(None)
        stop()  # It takes effect in the next iteration.

    tenant.set("blue")
    translation.activate("de")
    _abandoned.append(loop.create_task(sync_to_async(lambda: None, thread_sensitive=False, executor=Executor())()))


def free_the_call():
    """Return the caller's state after the abandoned coroutine has been finalized in its context."""
    assert not _abandoned[-1].done()
    coroutine = weakref.ref(_abandoned.pop())
    gc.collect()
    assert coroutine() is None
    return [tenant.get(), translation.get_language(), current.get().task_path]


@task(max_attempts=1)
def abandon():
    """Close a loop with a pending task, as happens after ``run_until_complete()`` of a ``gather()`` that fails."""
    loop = asyncio.new_event_loop()
    abandon_a_call(loop, lambda: loop.call_soon(loop.stop))
    loop.run_forever()
    loop.close()


@task(max_attempts=1)
def abandon_a_signal(method):
    """Close a loop while the *method* of a signal is waiting for a receiver."""
    loop, signal = asyncio.new_event_loop(), Signal()

    async def receiver(**kwargs):
        loop.stop()
        await loop.create_future()

    signal.connect(receiver)
    tenant.set("blue")
    translation.activate("de")
    _abandoned.append(loop.create_task(getattr(signal, method)(None)))
    loop.run_forever()
    loop.close()


@task(max_attempts=1)
def free():
    return free_the_call()


@task(max_attempts=1)
async def free_async():
    return free_the_call()


@task(max_attempts=1)
async def free_in_sync_call():
    return await sync_to_async(free_the_call)()
