"""The tasks that an operator may name: those of the installed apps."""

import sys
from collections.abc import Iterable
from functools import cache, lru_cache
from importlib import import_module

from django.apps import apps

from django_pgqueue import registry
from django_pgqueue.compat import Task
from django_pgqueue.core.parsing import nearest


def task_paths() -> frozenset[str]:
    """Return the paths of the installed apps' tasks: in ``tasks`` modules, and in others that have been imported."""
    _import_task_modules()
    return _imported_task_paths(len(sys.modules))


def task_hint(name: str, paths: Iterable[str]) -> str:
    """Return a sentence that suggests a task. Only names are compared, because all paths of an app look alike."""
    by_name = {registry.name_of(path): path for path in sorted(paths)}
    match = nearest(registry.name_of(name), by_name)
    return "" if match is None or by_name[match] == name else f" Did you mean {by_name[match]!r}?"


@cache
def _import_task_modules() -> None:
    registry.import_task_modules()
    import_module("django_pgqueue.messaging.sending")  # this app's own task


@lru_cache(maxsize=1)
def _imported_task_paths(_module_count: int) -> frozenset[str]:
    prefixes = tuple(f"{config.name}." for config in apps.get_app_configs() if not config.name.startswith("django."))
    modules = [module for name, module in list(sys.modules.items()) if f"{name}.".startswith(prefixes)]
    values = [value for module in modules for value in list(getattr(module, "__dict__", {}).values())]
    # isinstance() would evaluate lazy objects.
    imported = {value.module_path for value in values if issubclass(type(value), Task)}
    return frozenset({*imported, *registry.known_task_paths()})
