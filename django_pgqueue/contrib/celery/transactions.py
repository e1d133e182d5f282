"""Use the database outside the caller's transaction."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import TypeVar

from django.db import connections

T = TypeVar("T")

is_outside: ContextVar[bool] = ContextVar("django_pgqueue_celery_is_outside", default=False)


@contextmanager
def outside_transaction() -> Iterator[None]:
    """
    Commit the Celery calls in this block immediately, as a message broker would.

    They run even if the open transaction is rolled back or has been aborted by an error.
    """
    token = is_outside.set(True)
    try:
        yield
    finally:
        is_outside.reset(token)


def is_in_transaction(alias: str) -> bool:
    connection = connections[alias]
    return connection.in_atomic_block or (connection.connection is not None and not connection.autocommit)


def call_from_any_context(function: Callable[[], T]) -> T:
    """Call *function*, which uses the ORM. Celery's API is synchronous, but it is also used in async code."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        return call_on_own_connection(function)
    return function()


def call_on_own_connection(function: Callable[[], T]) -> T:
    """Call *function* in a new thread, which has its own database connections, and wait for it."""

    def call_and_close() -> T:
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1, thread_name_prefix="pgqueue-celery") as executor:
        return executor.submit(copy_context().run, call_and_close).result()
