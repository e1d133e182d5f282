"""
Modules that are imported when they are first used, so that web processes and commands load only what they need.

Declare one next to an import for type checkers, which also keeps it subject to the rules of the layers::

    if TYPE_CHECKING:
        from django_pgqueue.db import leases
    else:
        leases = LazyModule("django_pgqueue.db.leases")

A worker must not import while it runs: a deploy may have replaced the files, and an interrupted import leaves a module
incomplete. So a child calls `load_for_tasks` at startup, and the supervisor imports what it uses directly.
"""

from functools import cached_property
from importlib import import_module
from types import ModuleType
from typing import Any

_for_tasks: list[str] = []


class LazyModule:
    """Stands for the module *name*. Without *for_tasks*, workers don't load it either, as with an admin page."""

    def __init__(self, name: str, *, for_tasks: bool = True) -> None:
        self._name = name
        if for_tasks:
            _for_tasks.append(name)

    @cached_property
    def _module(self) -> ModuleType:
        return import_module(self._name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # tools that inspect a module's contents look for such attributes
            raise AttributeError(name)
        return getattr(self._module, name)


def load_for_tasks() -> None:
    """Import the lazy modules that a task may reach. Call this after ``django.setup()``."""
    for name in _for_tasks:  # including those that these imports add
        import_module(name)
