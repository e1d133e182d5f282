"""
Start each job in the state that the project set up at startup, as a management command would find it.

That state is in the context variables of the thread that loaded the project: Django's script prefix, language and time
zone, the decimal context, and the project's own. Each job runs in a copy, so its changes end with it.
"""

import decimal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from typing import Any, TypeVar

from asgiref.sync import _restore_context
from django.core.cache import caches

from django_pgqueue.compat import task_backends

T = TypeVar("T")

# Their instances hold connections, and are not safe to share between threads.
HANDLERS: tuple[Any, ...] = (caches, task_backends)

_state = Context()


def remember() -> None:
    """Make the calling thread's state the one in which jobs start."""
    global _state
    _state = new_context()


def restore() -> None:
    """Give the calling thread the remembered state."""
    _restore_context(_state)  # unlike Context.run(), this also makes asgiref's Local visible to another thread
    _copy_decimal_context()


@contextmanager
def continued() -> Iterator[None]:
    """Let the block continue the startup, on any thread."""
    restore()
    yield
    remember()


def prepare_thread() -> None:
    """Set the calling thread up to run project code. Its jobs share cache clients, as a web thread's requests do."""
    own = copy_context()  # such as the scope that Sentry gives each thread
    restore()
    _restore_context(own)
    for handler in HANDLERS:
        for alias in handler:
            with suppress(Exception):  # a job that uses it gets the error
                handler[alias] = handler.create_connection(alias)


def new_context() -> Context:
    """Return a copy of the calling thread's state. The decimal context changes in place, so it is copied too."""
    context = copy_context()
    context.run(_copy_decimal_context)
    return context


def run_isolated(function: Callable[..., T], *args: Any) -> T:
    """Call *function* in a `new_context`, and in its own Sentry scope, which also changes in place."""
    if (isolation_scope := getattr(sys.modules.get("sentry_sdk"), "isolation_scope", None)) is not None:
        function = isolation_scope()(function)
    return new_context().run(function, *args)


def close_caches() -> None:
    """Let the calling thread's cache clients end a unit of work, as Django does after a request."""
    for cache in caches.all(initialized_only=True):
        with suppress(Exception):
            cache.close()


def _copy_decimal_context() -> None:
    decimal.setcontext(decimal.getcontext().copy())
