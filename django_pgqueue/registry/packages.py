"""
Decide which modules belong to an installed app, and so may be imported for a stored path.

An app's packages are its own and those that define its AppConfig class or a base of it. Wagtail needs this: its search
app subclasses the config of ``modelsearch``, which isn't in INSTALLED_APPS, and enqueues that package's tasks. Modules
that happen to be imported don't count, because another process may not have imported them.
"""

import sys
from collections.abc import Iterator

from django.apps import AppConfig, apps


def is_in_installed_app(module_name: str) -> bool:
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
