"""Run a task source's database work for a caller that can't await it, even if that caller is in an event loop."""

import threading
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context as Variables
from contextvars import copy_context

from asgiref import sync
from asgiref.sync import AsyncToSync, SyncToAsync
from django.db import connections

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.compat import is_running_tests
from django_pgqueue.db import tenants
from django_pgqueue.execution.connections.caller_state import must_query_in_another_thread
from django_pgqueue.execution.connections.during_setup import closing_during_setup
from django_pgqueue.execution.connections.early_release import borrowing_connections
from django_pgqueue.execution.connections.newly_opened import closing_new_connections, return_to_pool
from django_pgqueue.execution.current import current_resources

from .outages import close_if_broken

BUSY_SECONDS = 5.0  # how long async code waits for its sync thread, which may be waiting for the event loop


def call_synchronously[T](function: Callable[[], T], backend: PgQueueBackend) -> T:
    """
    Return ``function()``, which uses the database. Async code can call this too, and blocks its event loop meanwhile.

    If middleware, a tenant or a test may have left state in the thread that ``sync_to_async()`` would use, it runs
    there. In a worker it leaves no connection open. Elsewhere it first replaces a connection that the server has
    closed, and afterward returns those that it took from a pool, unless they are in a transaction.
    """
    function = closing_during_setup(function)
    if must_query_in_another_thread():
        needs_state = bool(backend.settings.middleware) or tenants.is_in_use() or is_running_tests()
        return _call_from_event_loop(function, needs_state=needs_state)
    if current_resources.get() is None:
        close_if_broken(connections[backend.database])
        with closing_new_connections(return_to_pool):
            return function()
    with borrowing_connections():
        return function()


def _call_from_event_loop[T](function: Callable[[], T], *, needs_state: bool) -> T:
    variables, has_started = copy_context(), threading.Event()

    def call() -> T:
        has_started.set()
        sync._restore_context(variables)  # unlike Context.run(), this also passes on the language and the time zone
        # Bypass the connection limit: the tasks that could release a connection can't run while the loop is blocked.
        current_resources.set(None)
        with borrowing_connections():
            return function()

    future = None
    if needs_state and (executor := _sync_executor()) is not None:
        with suppress(RuntimeError):  # the request has ended
            future = executor.submit(Variables().run, call)
    if future is None:
        with ThreadPoolExecutor(1, thread_name_prefix="pgqueue-sync") as own:
            future = own.submit(Variables().run, call)
            own.submit(connections.close_all)
    elif not has_started.wait(BUSY_SECONDS) and future.cancel():
        raise RuntimeError(
            "This call needs the thread of sync_to_async(), which is busy. Make the call through sync_to_async()."
        )
    return future.result()


def _sync_executor() -> Executor | None:
    """Return the executor of the caller's own sync calls. The one that unrelated coroutines share doesn't count."""
    if executor := getattr(AsyncToSync.executors, "current", None):
        return executor
    resources = current_resources.get()
    if resources is not None and not resources.has_thread:  # Without a thread, the job has no state to keep.
        return None
    request = SyncToAsync.thread_sensitive_context.get(None)
    return None if request is None else SyncToAsync.context_to_thread_executor.get(request)
