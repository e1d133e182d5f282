"""
Load and call the middleware in a backend's MIDDLEWARE option.

A middleware is a class with either or both of these methods::

    def process_enqueue(self, task, metadata): ...  # may change the metadata of the new job
    def __call__(self, context, run): ...  # wraps an attempt, and returns the result of run()

As in Django's MIDDLEWARE, the first entry is the outermost. One instance serves all threads.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from inspect import iscoroutinefunction
from typing import Any

from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.utils.module_loading import import_string

from django_pgqueue.compat import Task
from django_pgqueue.core.context import Context


@cache
def load(paths: tuple[str, ...]) -> tuple[Any, ...]:
    """Return the middleware at *paths*, or raise ``ImproperlyConfigured``."""
    return tuple(middleware for path in paths if (middleware := _load_one(path)) is not None)


def _load_one(path: str) -> Any:
    try:
        middleware = import_string(path)
        if isinstance(middleware, type):  # otherwise a function, which only wraps attempts
            middleware = middleware()
    except MiddlewareNotUsed:
        return None
    except Exception as error:  # importing a module can raise anything
        raise ImproperlyConfigured(f"The middleware {path!r} cannot be loaded: {error}") from error
    hooks = [getattr(middleware, name) for name in ("process_enqueue", "__call__") if hasattr(middleware, name)]
    if not hooks:
        raise ImproperlyConfigured(f"The middleware {path!r} needs a process_enqueue() or __call__() method.")
    if any(map(iscoroutinefunction, [middleware, *hooks])):
        raise ImproperlyConfigured(f"The middleware {path!r} must be synchronous. It also wraps async tasks.")
    return middleware


def process_enqueue(paths: tuple[str, ...], task: Task, metadata: dict[str, Any]) -> None:
    """Let each middleware change the *metadata* of a job that is about to be enqueued."""
    for middleware in load(paths):
        if hook := getattr(middleware, "process_enqueue", None):
            hook(task, metadata)


def wrap(paths: tuple[str, ...], context: Context, run: Callable[[], Any]) -> Any:
    """Call *run* inside the middleware, and return what the outermost one returns."""
    wrappers: Sequence[Callable[..., Any]] = [middleware for middleware in load(paths) if callable(middleware)]
    for middleware in reversed(wrappers):
        run = partial(middleware, context, run)
    return run()
