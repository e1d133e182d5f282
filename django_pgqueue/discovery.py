"""
Find the tasks of a project before anybody asks for one of them: the schedules that stand above them are to be known.

They are looked for in the module ``tasks`` of each installed app, as by Celery. A task elsewhere works like any
other, but its schedule is only found if such a module imports it.
"""

import ast
import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import resolve_name
from pathlib import Path

from django.apps import AppConfig, apps
from django.utils.module_loading import module_has_submodule

from .compat import Task
from .core.outcomes import ErrorRecord

logger = logging.getLogger("django_pgqueue")


# A module that needs one of these, which is not installed, was written for another queue.
OTHER_QUEUES = {"celery", "django_rq", "dramatiq", "huey", "procrastinate", "rq"}


def import_task_modules() -> bool:
    """Import them, one after the other. Log what cannot be imported, and return whether there was nothing of it."""
    is_complete = True
    for config in apps.get_app_configs():
        if config.module is None or not module_has_submodule(config.module, "tasks"):
            continue
        try:
            import_module(f"{config.name}.tasks")
        except BaseException as error:  # extensions in Rust raise one of their own, and some modules call sys.exit()
            if isinstance(error, ModuleNotFoundError) and error.name in OTHER_QUEUES:
                logger.debug("The tasks of %s are for %s, which is not installed.", config.name, error.name)
                continue
            is_complete = False
            logger.error(
                "The tasks of %s cannot be imported, so their schedules do not run: %s",
                *(config.name, ErrorRecord.of(error).summary),
                exc_info=error,
            )
    return is_complete


def known_task_paths() -> list[str]:
    """Return the paths of the tasks in the modules that `import_task_modules` has imported, in alphabetical order."""
    modules = [sys.modules.get(f"{config.name}.tasks") for config in apps.get_app_configs()]
    tasks = [value for module in modules if module is not None for value in vars(module).values()]
    return sorted({task.module_path for task in tasks if isinstance(task, Task)})


# ---- schedules in modules that no worker imports


def dormant_schedule_modules(*, are_imported: bool) -> dict[str, str]:
    """
    Return the modules that use ``@schedule`` and that workers do not import, each with advice. Imports nothing.

    In a worker the tasks *are_imported*, so the answer is exact. Other processes import other modules, such as views.
    There the import statements are followed instead.
    """
    candidates = {
        name: f"Add 'import {name}' to the module {config.name}.tasks."
        for config in _project_apps()
        for name, path in _likely_modules(config)
        if not (are_imported and name in sys.modules) and _uses_schedule(path)
    }
    reachable = _statically_imported() if candidates and not are_imported else set()
    return {name: advice for name, advice in candidates.items() if name not in reachable}


def _project_apps() -> list[AppConfig]:
    packages = [each for each in apps.get_app_configs() if hasattr(each.module, "__path__")]  # a module has no modules
    return [each for each in packages if each.name.partition(".")[0] not in ("django", "django_pgqueue")]


def _likely_modules(config: AppConfig) -> Iterator[tuple[str, Path]]:
    """Yield the app's top-level modules and those below its ``tasks``. Reading all would slow down every command."""
    root = Path(config.path)
    for path in sorted([*root.glob("*.py"), *root.glob("tasks/**/*.py")]):
        parts = [part for part in path.relative_to(root).with_suffix("").parts if part != "__init__"]
        if parts != ["tasks"] and not any(part in ("tests", "conftest") or part.startswith("test_") for part in parts):
            yield ".".join([config.name, *parts]), path


def _uses_schedule(path: Path) -> bool:
    nodes = _nodes(path, containing=b"django_pgqueue")
    packages = {
        node.asname or node.name for node in nodes if isinstance(node, ast.alias) and node.name == "django_pgqueue"
    }
    names = {f"{package}.schedule" for package in packages} | {
        alias.asname or "schedule"
        for node in nodes
        if isinstance(node, ast.ImportFrom) and node.module in ("django_pgqueue", "django_pgqueue.schedules")
        for alias in node.names
        if alias.name in ("schedule", "*")
    }
    return any(isinstance(node, ast.Call) and ast.unparse(node.func) in names for node in nodes)


def _statically_imported() -> set[str]:
    """Return the modules of apps that import statements reach from those which every worker loads."""
    found: set[str] = set()
    pending = [f"{config.name}.{name}" for config in _project_apps() for name in ("apps", "models", "admin", "tasks")]
    while pending:
        name = pending.pop()
        if name in found or (config := apps.get_containing_app_config(name)) is None:
            continue
        found.add(name)
        pending.append(parent := name.rpartition(".")[0])
        base = Path(config.path, *name.removeprefix(config.name).split("."))
        package, path = (name, base / "__init__.py") if base.is_dir() else (parent, base.with_suffix(".py"))
        for node in _nodes(path):
            if isinstance(node, ast.Import):
                pending += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                with suppress(ImportError):
                    module = resolve_name("." * node.level + (node.module or ""), package)
                    pending += [f"{module}.{alias.name}" for alias in node.names]
            elif getattr(node, "id", getattr(node, "attr", "")) in ("import_module", "__import__"):
                # It may import any module of its package.
                pending += [other for other, _ in _likely_modules(config) if other.startswith(f"{package}.")]
    return found


def _nodes(path: Path, containing: bytes = b"import") -> list[ast.AST]:
    try:
        source = path.read_bytes()
        return list(ast.walk(ast.parse(source))) if containing in source else []
    except (OSError, SyntaxError, ValueError):
        return []
