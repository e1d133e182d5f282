"""Explain why a path doesn't lead to a task, or why a task exists twice, and suggest a remedy."""

import inspect
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import FunctionType
from typing import Any

from django.apps import AppConfig, apps
from django.tasks.base import Task

from .discovery import OTHER_QUEUES
from .packages import is_in_installed_app

HIDDEN_TEXT = "is hidden by a decorator above @task or @schedule. Move that decorator below @task."


def explain_not_a_task(candidate: object) -> str:
    """Complete a sentence that starts with the path at which *candidate* was found."""
    if candidate is None:
        return "does not exist: its module has no such task."
    if isinstance(_unwrapped(candidate), Task):
        return HIDDEN_TEXT
    kind = type(candidate)
    found = "plain function" if kind is FunctionType else f"{kind.__name__} of {kind.__module__}"
    framework = Task.__module__.rpartition(".")[0]
    return f"is a {found}. Decorate the function with @task of {framework} or of django_pgqueue."


def _unwrapped(candidate: Any) -> object:
    """Return what the decorators of *candidate* wrap, as far as they tell, and stop at a task."""
    with suppress(Exception):  # Its attributes are project code.
        return inspect.unwrap(candidate, stop=lambda each: isinstance(each, Task))
    return candidate


def explain_unreachable(task: Task, error: Exception) -> str:
    """Return why the lookup of *task* by its own path has failed with *error*."""
    if _is_hidden(task):
        return f"{task.module_path!r} {HIDDEN_TEXT}"
    return f"{error}{_unreachable_hint(task.module_path)}"


def _is_hidden(task: Task) -> bool:
    """Return whether a decorator has put something at the path of *task* that is neither a task nor its function."""
    module_name, _, name = task.module_path.rpartition(".")
    found = getattr(sys.modules.get(module_name), name, None)
    is_foreign_task = type(found).__name__ == "Task" or type(found).__module__.partition(".")[0] in OTHER_QUEUES
    if found is None or isinstance(found, Task) or is_foreign_task:
        return False
    return _unwrapped(found) is not _unwrapped(task.func)


def _unreachable_hint(task_path: str) -> str:
    """Suggest a remedy. An entry in INSTALLED_APPS helps only if the module has a task under that name."""
    module_name, _, name = task_path.rpartition(".")
    if not isinstance(getattr(sys.modules.get(module_name), name, None), Task):
        return " If you can't decorate the function where it is defined, call it from a task of your own."
    if is_in_installed_app(module_name) or module_name == "__main__":
        return ""
    if name_in_app := _name_in_installed_app(module_name):  # Django refuses two apps with the same label.
        return f" Import its module as {name_in_app!r}, not as {module_name!r}."
    before, is_in_tasks, _ = f"{module_name}.".partition(".tasks.")
    package = before if is_in_tasks else module_name.rpartition(".")[0] or module_name
    return f" Add {package!r} to INSTALLED_APPS."


def _name_in_installed_app(module_name: str) -> str | None:
    """Return the name of a module's file in the innermost app that has it. Two import paths can lead to one file."""
    file = _file_of(module_name)
    for config in sorted(_project_apps(), key=lambda config: -len(config.path)):
        if file is not None and file.is_relative_to(root := Path(config.path).resolve()):
            parts = file.relative_to(root).with_suffix("").parts
            if all(part.isidentifier() for part in parts):  # The app's folder may contain a virtual environment.
                return ".".join([config.name, *parts]).removesuffix(".__init__")
    return None


def _project_apps() -> list[AppConfig]:
    packages = [each for each in apps.get_app_configs() if hasattr(each.module, "__path__")]  # not single modules
    return [each for each in packages if each.name.partition(".")[0] not in ("django", "django_pgqueue")]


def _file_of(module_name: str) -> Path | None:
    file = getattr(sys.modules.get(module_name), "__file__", None)
    return Path(file).resolve() if isinstance(file, str) else None


def origin_of(task: Task) -> tuple[Path | str, str]:
    """Return the file and the name of *task*. Its copies share them if its module is imported under several names."""
    module_name, _, name = task.module_path.rpartition(".")
    return _file_of(module_name) or module_name, name


def describe_copies(tasks: Iterable[Task]) -> str:
    """Return the cause and the remedy for *tasks* that have the same `origin_of`."""
    names = " and as ".join(sorted({repr(task.module_path.rpartition(".")[0]) for task in tasks}))
    return f"One module is imported as {names}. Import it only under the name that it has in its installed app."
