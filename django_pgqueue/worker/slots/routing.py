"""
Pass the calls, asyncio tasks and connections that a task creates to the `AttemptResources` of its attempt.

The worker can't reset a thread that isn't its own, such as one of anyio or of a task's ``ThreadPoolExecutor``. It
closes that thread's connections at the two moments when this is safe: when the thread starts working for another
attempt, and when it exits.
"""

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from weakref import WeakSet, WeakValueDictionary

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from django_pgqueue.exceptions import TransactionLeftOpen
from django_pgqueue.execution.current import current_resources

from .interruption import cancel_statements
from .parallel_calls import call_isolated
from .resources import AttemptResources
from .sync_calls import LeftoverCalls, Threads
from .threads import PoolThread

_thread = threading.local()


def _current_resources() -> AttemptResources | None:
    resources = current_resources.get()
    return resources if isinstance(resources, AttemptResources) else None


class Router:
    """The executor of ``sync_to_async()`` in a child. Each attempt must set asgiref's variable to *context*."""

    def __init__(self, threads: Threads) -> None:
        self.context = ThreadSensitiveContext()
        self._threads = threads
        self._ownerless = threading.local()
        self._wrappers: WeakValueDictionary[int, BaseDatabaseWrapper] = WeakValueDictionary()

    @contextmanager
    def installed(self) -> Iterator[None]:
        executor: Any = self
        SyncToAsync.context_to_thread_executor[self.context] = executor
        before, SyncToAsync.single_thread_executor = SyncToAsync.single_thread_executor, executor
        connection_created.connect(self._add_connection)
        try:
            yield
        finally:
            connection_created.disconnect(self._add_connection)
            SyncToAsync.single_thread_executor = ThreadPoolExecutor(1) if isinstance(before, Router) else before
            del SyncToAsync.context_to_thread_executor[self.context]

    def prepare_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.set_default_executor(_DefaultExecutor(self._threads))
        loop.set_task_factory(_create_task)

    def submit(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        if (resources := _current_resources()) is not None:
            return resources.submit_sync_call(partial(function, *args))
        if not hasattr(self._ownerless, "calls"):  # A thread that a task has started is running an event loop.
            self._ownerless.calls = LeftoverCalls(self._threads, releases=False)
        return self._ownerless.calls.submit(partial(function, *args))

    def cancel_statements(self) -> None:
        """Cancel the running statements of all threads, whoever owns them."""
        wrappers = [each() for each in self._wrappers.valuerefs()]
        cancel_statements((each, each.connection) for each in wrappers if each is not None)

    def _add_connection(self, connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
        if connection.vendor != "postgresql":
            return
        self._wrappers[id(connection)] = connection
        if (resources := _current_resources()) is not None:
            resources.add_connection(connection)
        thread = threading.current_thread()
        if not (isinstance(thread, PoolThread) or thread is threading.main_thread()):
            if not hasattr(_thread, "connections"):
                _thread.connections = _ForeignConnections()
            _thread.connections.add(connection, resources)


class _DefaultExecutor(ThreadPoolExecutor):
    """The executor of ``asyncio.to_thread()``. The loop also looks up host names here, for every request of a task."""

    def __init__(self, threads: Threads) -> None:
        super().__init__()  # asyncio accepts no other class.
        self._slot_threads = threads

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        call = partial(function, *args, **kwargs)
        if function is socket.getaddrinfo:
            return self._slot_threads.lookups.submit(call)
        resources, call = _current_resources(), partial(call_isolated, call, current_resources.get())
        return (
            self._slot_threads.parallel_calls.submit(call)
            if resources is None
            else resources.submit_parallel_call(call)
        )


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    task = asyncio.Task(coroutine, loop=loop, **options)
    if (resources := _current_resources()) is not None:
        resources.add_task(task)
    return task


class _ForeignConnections:
    """The connections of a thread that isn't the worker's. Python deletes this object when that thread exits."""

    def __init__(self) -> None:
        self._wrappers: WeakSet[BaseDatabaseWrapper] = WeakSet()
        self._pid = os.getpid()

    def add(self, wrapper: BaseDatabaseWrapper, resources: AttemptResources | None) -> None:
        def ensure_connection() -> None:
            if (
                resources is not None
                and _current_resources() not in (resources, None)
                and not wrapper.allow_thread_sharing
            ):
                _close_for_next_attempt(wrapper, resources)
            type(wrapper).ensure_connection(wrapper)

        self._wrappers.add(wrapper)
        if resources is not None:  # Otherwise the pool doesn't pass on the context, and attempts can't be told apart.
            wrapper.ensure_connection = ensure_connection  # type: ignore[method-assign]

    def __del__(self) -> None:
        for wrapper in self._wrappers if os.getpid() == self._pid else ():  # A fork deletes it too.
            if not wrapper.allow_thread_sharing:
                with suppress(Exception):
                    wrapper.close()


def _close_for_next_attempt(wrapper: BaseDatabaseWrapper, resources: AttemptResources) -> None:
    if not (wrapper.autocommit or resources.has_ended):  # That attempt may yet commit.
        return
    del wrapper.ensure_connection
    wrapper.close()
    if wrapper.in_atomic_block:
        wrapper.connect()  # This discards the block, but the caller may have been about to nest its own in it.
        raise TransactionLeftOpen("An earlier job has left a block of transaction.atomic() open in this thread.")


def _reset_after_fork() -> None:
    """A process that a task forks has none of the worker's threads."""
    if isinstance(SyncToAsync.single_thread_executor, Router):
        SyncToAsync.single_thread_executor = ThreadPoolExecutor(1)
        SyncToAsync.context_to_thread_executor.clear()


os.register_at_fork(after_in_child=_reset_after_fork)
