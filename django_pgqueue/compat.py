"""
Django's Tasks framework under one name: ``django.tasks`` where Django has it (6.0 and later), the
``django-tasks`` backport on Django 5.2. Nothing else in the package knows that there are two.
"""

import logging
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from django.dispatch import Signal
from django.utils.log import RequireDebugTrue

if TYPE_CHECKING or find_spec("django.tasks") is not None:
    from django.tasks import TaskContext, TaskResult, TaskResultStatus, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskError
    from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
    from django.tasks.signals import (
        task_enqueued,
        task_finished,
        task_started,
    )

    _FRAMEWORK = "django.tasks"
elif find_spec("django_tasks") is not None:
    from django_tasks import TaskContext, TaskResult, TaskResultStatus, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import Task, TaskError
    from django_tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
    from django_tasks.signals import (
        task_enqueued,
        task_finished,
        task_started,
    )

    try:
        from django_tasks.exceptions import InvalidTask
    except ImportError:  # in django-tasks 0.12
        from django_tasks.exceptions import InvalidTaskError as InvalidTask

    _FRAMEWORK = "django_tasks"
else:
    raise ImportError("This Django has no Tasks framework. Install its backport: pip install 'django-tasks>=0.12'")

_SIGNALS = import_module(f"{_FRAMEWORK}.signals")
_OWN_RECEIVERS = frozenset(id(value) for value in vars(_SIGNALS).values() if callable(value))

__all__ = [
    "BaseTaskBackend",
    "InvalidTask",
    "Task",
    "TaskContext",
    "TaskError",
    "TaskResult",
    "TaskResultDoesNotExist",
    "TaskResultMismatch",
    "TaskResultStatus",
    "call_in_handler",
    "load_framework",
    "should_send",
    "task_backends",
    "task_enqueued",
    "task_finished",
    "task_started",
]


def _is_received(signal: Signal) -> bool:
    """Whether *signal* has receivers other than that of the framework, which only logs."""
    receivers = signal.receivers
    return bool(receivers) and not (len(receivers) == 1 and receivers[0][0][0] in _OWN_RECEIVERS)


def should_send(signal: Signal, level: int) -> bool:
    """Whether sending *signal* has any effect: someone receives it, or would see what the framework logs at *level*."""
    return _is_received(signal) or (bool(signal.receivers) and _is_taken(_SIGNALS.logger, level))


def _is_taken(logger: logging.Logger, level: int) -> bool:
    """
    Whether any handler would take a record of *logger* at *level*.

    With Django's default LOGGING none takes INFO unless DEBUG is on.
    """
    if not logger.isEnabledFor(level):
        return False
    speaking: logging.Logger | None = logger
    while speaking is not None:
        for handler in speaking.handlers:
            needs_debug = [each for each in handler.filters if isinstance(each, RequireDebugTrue)]
            if handler.level <= level and all(each.filter("") for each in needs_debug):  # which ignore the record
                return True
        speaking = speaking.parent if speaking.propagate else None
    return level >= logging.WARNING  # which Python prints if there is no handler


def call_in_handler(error: BaseException, call: Callable[[], object]) -> None:
    """
    Call *call* while *error* is being handled, because receivers of ``task_finished`` may look at ``sys.exc_info()``.

    The framework's own receiver does, and logs the failure with its traceback. That is left out of its record, because
    the record of `django_pgqueue` has it already.
    """

    def leave_out(record: logging.LogRecord) -> bool:
        if record.exc_info and record.exc_info[1] is error:
            record.exc_info = None
        return True

    origin = error.__traceback__
    _SIGNALS.logger.addFilter(leave_out)
    try:
        raise error
    except BaseException:
        error.__traceback__ = origin  # without this frame
        call()
    finally:
        _SIGNALS.logger.removeFilter(leave_out)


def load_framework() -> None:
    """Import the framework's system check and signal receivers, in case nothing else has."""
    import_module(f"{_FRAMEWORK}.checks")
    import_module(f"{_FRAMEWORK}.signals")


def loadable_backends() -> Iterator[BaseTaskBackend]:
    """Yield the backends in TASKS. One that cannot be loaded is left out: it raises for those who use it."""
    for alias in task_backends:
        try:
            backend = task_backends[alias]
        except Exception:  # its module or its constructor may raise anything
            continue
        yield backend
