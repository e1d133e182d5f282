"""
Find the task that a stored path names.

Someone who can write a row must not be able to make a worker import any module they like. So a path must lead into a
package of an installed app, and to a decorated task. Enqueue follows the same rule, so a task that no worker would find
fails when it is enqueued.

The packages of an app are its own and those that define the class of its config or a base of that. Wagtail needs this:
its search app subclasses the config of ``modelsearch``, which is not in INSTALLED_APPS, and enqueues tasks of it.
Modules that a process happens to have imported do not count, because another process may not have.
"""

import sys
import threading
from collections.abc import Iterator
from importlib import import_module

from django.apps import AppConfig, apps
from django.core.signals import setting_changed
from django.dispatch import receiver

from .compat import InvalidTask, Task
from .core.outcomes import ErrorRecord
from .exceptions import Interruption, PgQueueError

_found: dict[str, Task] = {}


class UnknownTask(PgQueueError):
    """A stored path names no task that this process may run: deleted, renamed, or not deployed here yet."""


def find(task_path: str) -> Task:
    """
    Return the task at *task_path*, ``"module.function"``.

    Raises `UnknownTask`, which says why there is none. If the module cannot be imported, its cause is that error.
    """
    if (task := _found.get(task_path)) is not None:
        return task
    module_name, _, name = task_path.rpartition(".")
    if not _is_of_an_app(module_name):
        raise UnknownTask(f"{task_path!r} is not in a module of an installed app.")
    try:
        candidate = getattr(import_module(module_name), name, None)
    except BaseException as error:  # extensions in Rust raise a BaseException of their own
        if _is_from_outside(error):
            raise
        cause = ErrorRecord.of(error).summary
        raise UnknownTask(f"The module of {task_path!r} cannot be imported: {cause}") from error
    if not isinstance(candidate, Task):
        raise UnknownTask(f"{task_path!r} {_what_it_is(candidate)}")
    _found[task_path] = candidate
    return candidate


def found(task_path: str) -> Task | None:
    """Return the task at *task_path* if `find` has found it before. Imports nothing."""
    return _found.get(task_path)


def _is_from_outside(error: BaseException) -> bool:
    """Whether *error* was meant for the caller, for example a task that enqueues another, and is not of the import."""
    is_in_main_thread = threading.current_thread() is threading.main_thread()  # where Python raises KeyboardInterrupt
    return isinstance(error, Interruption) or (isinstance(error, KeyboardInterrupt) and is_in_main_thread)


def _what_it_is(candidate: object) -> str:
    """Say why *candidate* is no task. ``None`` means that there is nothing."""
    if candidate is None:
        return "is not a task there."
    kind = type(candidate)
    return (
        f"is a {kind.__name__} of {kind.__module__}. Decorate the function with @task of "
        f"{Task.__module__.rpartition('.')[0]} or of django_pgqueue."
    )


def _is_of_an_app(module_name: str) -> bool:
    if apps.get_containing_app_config(module_name) is not None:
        return True
    return any(f"{module_name}.".startswith(f"{package}.") for package in _packages_of_configs())


def _packages_of_configs() -> Iterator[str]:
    """Yield the packages that define the classes of the installed apps' configs and their bases, except Django's."""
    for config in apps.get_app_configs():
        for base in type(config).__mro__:
            if issubclass(base, AppConfig) and not base.__module__.startswith("django."):
                # The parent of a package is the package itself. A module outside of packages has none.
                spec = sys.modules[base.__module__].__spec__
                yield (spec and spec.parent) or base.__module__


def name_of(task_path: str) -> str:
    """Return only the name of the function, for places with little room."""
    return task_path.rpartition(".")[2]


def check_reachable(task: Task) -> None:
    """Raise ``InvalidTask`` unless workers will find this *task* at its path."""
    known = _found.get(task.module_path)
    if known is not None and known.func is task.func:
        return
    try:
        known = find(task.module_path)
    except UnknownTask as error:
        raise InvalidTask(f"No worker could run this task: {error}{_advice(task.module_path)}") from error
    if known.func is not task.func:
        raise InvalidTask(f"No worker could run this task: {task.module_path!r} is another task by now.")


def _advice(task_path: str) -> str:
    """Say what to add to INSTALLED_APPS if the task at *task_path* belongs to no app."""
    module_name = task_path.rpartition(".")[0]
    if _is_of_an_app(module_name) or module_name == "__main__":
        return ""
    before, is_in_tasks, _ = f"{module_name}.".partition(".tasks.")
    package = before if is_in_tasks else module_name.rpartition(".")[0] or module_name
    return f" Add {package!r} to INSTALLED_APPS."


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: object) -> None:
    if setting == "INSTALLED_APPS":
        _found.clear()
