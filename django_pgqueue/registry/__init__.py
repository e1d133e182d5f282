"""
Find tasks: by the path stored in a job, and by importing the ``tasks`` module of each installed app.

Write access to the jobs table must not allow importing arbitrary modules. A path therefore has to lead to a decorated
task in a package of an installed app. Enqueueing applies the same rule, so a task that no worker would find fails
early.

A path of the form ``prefix:name`` imports nothing. It belongs to the app whose config is a `TaskSource` for the prefix.

This module has the lookup. It must stay here, because stored errors and their fingerprints contain the module's name.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from weakref import WeakKeyDictionary

from django.core.signals import setting_changed
from django.dispatch import receiver
from django.tasks.base import Task
from django.tasks.exceptions import InvalidTask

from django_pgqueue.core.loggers import keeping_loggers_enabled
from django_pgqueue.core.outcomes import ErrorRecord
from django_pgqueue.exceptions import UnknownTask as UnknownTask

from .discovery import (
    import_errors,
    import_task_modules,
    is_importing_tasks,
    is_interruption,
    known_task_paths,
    prepare_sources,
)
from .hints import describe_copies, explain_unreachable, origin_of
from .hints import explain_not_a_task as _explain_not_a_task  # The source of a ``raise`` is part of its fingerprint.
from .packages import is_in_installed_app
from .sources import expiry_in_source, source_skips_checks, sources_expecting_own_process, task_sources

__all__ = [
    "NATIVE_PREFIX",
    "UnknownTask",
    "already_found",
    "check_reachable",
    "describe_copies",
    "expiry_in_source",
    "find",
    "import_errors",
    "import_task_modules",
    "is_importing_tasks",
    "known_task_paths",
    "name_of",
    "note_definition",
    "origin_of",
    "paths_named",
    "prepare_sources",
    "source_skips_checks",
    "sources_expecting_own_process",
    "task_sources",
]

NATIVE_PREFIX = "native:"  # In a filter, this excludes the tasks of the same name that a `TaskSource` provides.

_found: dict[str, Task] = {}
# The ``__spec__`` that its module had when a function became a task. Reloading a module replaces that.
_defining_specs: WeakKeyDictionary[object, object] = WeakKeyDictionary()


def find(task_path: str) -> Task:
    """
    Return the task at *task_path*, such as ``"shop.tasks.send_receipt"``.

    Raise `UnknownTask` with the reason if there is none. If the import failed, that error is its ``__cause__``.
    """
    if (task := _found.get(task_path)) is not None:
        return task
    task = _found[task_path] = _find_in_source(task_path) if ":" in task_path else _find_in_module(task_path)
    return task


def already_found(task_path: str) -> Task | None:
    """Return the task at *task_path* if `find` has returned it before. This imports nothing."""
    return _found.get(task_path)


def _find_in_module(task_path: str) -> Task:
    module_name, _, name = task_path.rpartition(".")
    if not is_in_installed_app(module_name):
        raise UnknownTask(f"{task_path!r} is not in a module of an installed app.")
    with _importing(task_path):
        candidate = getattr(import_module(module_name), name, None)
    if not isinstance(candidate, Task):
        raise UnknownTask(f"{task_path!r} {_explain_not_a_task(candidate)}")
    return candidate


def _find_in_source(task_path: str) -> Task:
    prefix, _, name = task_path.partition(":")
    if (source := task_sources().get(prefix)) is None:
        raise UnknownTask(f"{task_path!r} is not in a module of an installed app, and no app has {prefix!r} tasks.")
    with _importing(task_path):
        task = source.find_task(name)
    if task is None:
        raise UnknownTask(f"{task_path!r} does not exist: no {prefix} task is registered under this name.")
    return task


@contextmanager
def _importing(task_path: str) -> Iterator[None]:
    try:
        with keeping_loggers_enabled():
            yield
    except BaseException as error:  # Rust extensions raise their own BaseException
        if is_interruption(error):
            raise
        cause = ErrorRecord.of(error).summary
        raise UnknownTask(f"The module of {task_path!r} cannot be imported: {cause}") from error


def name_of(task_path: str) -> str:
    """Return the function name without its module, for compact display."""
    prefix, is_prefixed, name = task_path.partition(":")
    return (name if is_prefixed and prefix.isidentifier() else task_path).rpartition(".")[2]


def paths_named(name: str) -> list[str]:
    """Return the stored paths that an operator may mean by *name*, which can lack the prefix of a `TaskSource`."""
    if name.startswith(NATIVE_PREFIX):
        return [name.removeprefix(NATIVE_PREFIX)]
    return [name, *(f"{prefix}:{name}" for prefix in task_sources())]


def check_reachable(task: Task) -> None:
    """Raise ``InvalidTask`` unless workers will find this *task* at its path."""
    known = _found.get(task.module_path)
    if known is not None and known.func is task.func:
        return
    prefix, is_prefixed, _ = task.module_path.partition(":")
    if is_prefixed and prefix in task_sources():  # a source may enqueue tasks that only workers have loaded
        return
    if known is not None and _predates_reload(known):
        _found.pop(task.module_path, None)
    try:
        known = find(task.module_path)
    except UnknownTask as error:
        reason = explain_unreachable(task, error)
        raise InvalidTask(f"No worker could run this task: {reason}") from error
    if known.func is not task.func and not _predates_reload(task):
        raise InvalidTask(f"No worker could run this task: {task.module_path!r} now refers to a different task.")


def note_definition(task: Task) -> None:
    """Call this for each new *task*, so that it can still be enqueued after a shell has reloaded its module."""
    with suppress(TypeError):  # A proxy may pose as a function, but allow no weak reference.
        _defining_specs.setdefault(task.func, _current_spec(task))


def _predates_reload(task: Task) -> bool:
    return task.func in _defining_specs and _defining_specs[task.func] is not _current_spec(task)


def _current_spec(task: Task) -> object:
    return getattr(sys.modules.get(task.func.__module__), "__spec__", None)


@receiver(setting_changed)
def _clear_cache(*, setting: str, **kwargs: object) -> None:
    if setting == "INSTALLED_APPS":
        _found.clear()
