"""The settings that apply to an attempt, from its task and from the backend that enqueued its job."""

from functools import cache
from inspect import iscoroutinefunction

from django.core.signals import setting_changed
from django.dispatch import receiver
from django.tasks.base import Task

from django_pgqueue.core.backends import ConfiguredBackend, our_backends
from django_pgqueue.core.task_options import effective_timeout, options_of

from . import middleware

is_async = cache(iscoroutinefunction)  # Uncached, this check takes a tenth of the time of a no-op job.


def is_awaitable(task: Task, backend: str) -> bool:
    """Return whether *task* is async, and so is all middleware of the *backend* with this alias."""
    return is_async(task.func) and not middleware.only_synchronous(backend_of(backend).settings.middleware)


def timeout_of(task: Task, backend: str) -> float | None:
    """Return the timeout of *task* in seconds: its own, or the default of the *backend* with this alias."""
    return effective_timeout(task, backend_of(backend).settings.timeout)


def timeout_message(task: Task, backend: str) -> str:
    """Return the text that says which limit *task* has exceeded."""
    seconds = timeout_of(task, backend) or 0
    message = f"The task ran for longer than its timeout of {seconds:.10g} s."
    if seconds and options_of(task).timeout is None:
        message += " That is the backend's TIMEOUT, which @task(timeout=...) overrides."
    return message


@cache
def backend_of(alias: str) -> ConfiguredBackend:
    """Return the backend that enqueued a job or, if its alias has been removed, the first PgQueueBackend."""
    ours = {backend.alias: backend for backend in our_backends()}
    return ours.get(alias) or next(iter(ours.values()))


@receiver(setting_changed)
def _clear_backends(*, setting: str, **kwargs: object) -> None:
    if setting == "TASKS":
        backend_of.cache_clear()
