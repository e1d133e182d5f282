"""One event loop for the async tasks of all tests. As in a worker, a client that jobs share stays bound to it."""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import cache, partial
from typing import Any

from asgiref.sync import SyncToAsync, async_to_sync
from django.db import connections

from django_pgqueue.execution import startup


def await_in_shared_loop(function: Callable[[], Awaitable[Any]], *, replaces_own: bool) -> Any:
    """Like ``async_to_sync(function)()``. An async test's own loop is used instead, unless this *replaces_own*."""

    async def call() -> Any:
        earlier = connections.all(initialized_only=True)
        try:
            return await function()
        finally:  # The test's context would carry the connections that the task opened to the next job.
            for wrapper in connections.all(initialized_only=True):
                if wrapper not in earlier:
                    del connections[wrapper.alias]

    # async_to_sync() takes no loop as an argument. It creates one for each call, unless this private state says that
    # the thread was called from a loop through sync_to_async(). So the state names the shared loop during the call.
    state = vars(SyncToAsync.threadlocal)
    before, own = dict(state), state.get("main_event_loop")
    if replaces_own or own is None or not own.is_running():
        state.update(main_event_loop=_loop(os.getpid()), main_event_loop_pid=os.getpid(), task_context=None)
    try:
        with _hiding_running_loop():
            return async_to_sync(call)()
    finally:
        state.clear()
        state.update(before)


@contextmanager
def _hiding_running_loop() -> Iterator[None]:
    """pytest-playwright leaves a loop running in the thread of sync tests, where ``async_to_sync()`` would refuse."""
    if (loop := asyncio._get_running_loop()) is None:
        yield
        return
    wrappers = connections.all()
    asyncio._set_running_loop(None)
    others = connections.all()  # Django has a second set for when no loop is running.
    try:
        for wrapper in wrappers:
            connections[wrapper.alias] = wrapper
        yield
    finally:
        for wrapper in others:
            connections[wrapper.alias] = wrapper
        asyncio._set_running_loop(loop)


@cache
def _loop(process_id: int) -> asyncio.AbstractEventLoop:
    def run() -> None:
        while not loop.is_closed():
            with suppress(SystemExit, KeyboardInterrupt):  # A task has raised it.
                loop.run_forever()

    loop = asyncio.new_event_loop()
    loop.set_default_executor(_Executor())
    Context().run(threading.Thread(target=run, name="pgqueue-test-async", daemon=True).start)
    return loop


class _Executor(ThreadPoolExecutor):
    """Its threads outlive the test, and a connection in one would keep the test database from being dropped."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(_call, partial(function, *args, **kwargs))


def _call(call: partial[Any]) -> Any:
    if (context := startup.context_of(call)) is not None:
        startup.move_here(context)
    try:
        return call()
    finally:
        connections.close_all()
