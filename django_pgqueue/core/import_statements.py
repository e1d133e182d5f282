"""
Read the project's source, without importing it, to find schedules in modules that workers don't import.

The answers are estimates. Only likely files are searched, and every import statement counts, even one in a function or
under a condition. *app_folders* has the folder of each installed app, by its name.
"""

import ast
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path


def likely_modules(app_name: str, app_folders: Mapping[str, Path]) -> Iterator[tuple[str, Path]]:
    """Yield the app's top-level modules and its ``tasks`` at any depth. Reading all would slow down every command."""
    root = app_folders[app_name]
    for path in sorted({*root.glob("*.py"), *_task_files(root, set(app_folders.values()))}):
        name = module_name(app_name, root, path)
        parts = name.removeprefix(app_name).split(".")[1:]
        if parts != ["tasks"] and not any(part in ("tests", "conftest") or part.startswith("test_") for part in parts):
            yield name, path


def module_name(package: str, folder: Path, path: Path) -> str:
    """Return the name of the module at *path*, which is below the *folder* of *package*."""
    return ".".join([package, *(part for part in path.relative_to(folder).with_suffix("").parts if part != "__init__")])


def _task_files(folder: Path, app_folders: set[Path]) -> Iterator[Path]:
    """Yield the files of the ``tasks`` modules and packages in *folder* and its subpackages, except in other apps."""
    yield from (*folder.glob("tasks.py"), *folder.glob("tasks/**/*.py"))
    for package in {path.parent for name in ("__init__.py", "tasks.py") for path in folder.glob(f"*/{name}")}:
        is_app = package in app_folders or any((package / name).exists() for name in ("apps.py", "migrations"))
        if package.name.isidentifier() and not (is_app or package.is_symlink()):
            yield from _task_files(package, app_folders)


def uses_schedule(path: Path) -> bool:
    """Return whether the file at *path* calls our ``schedule()``, under any name."""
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


def reachable_from(module_names: Iterable[str], app_folders: Mapping[str, Path], *, in_tasks: bool = True) -> set[str]:
    """
    Return *module_names* and all that their import statements lead to. Only the files of apps are read.

    If *in_tasks* is false, statements in the body of a task don't count, because they run only in a job.
    """
    found: set[str] = set()
    pending = list(module_names)
    while pending:
        name = pending.pop()
        if name not in found:
            found.add(name)
            pending += [name.rpartition(".")[0], *_imported_by(name, app_folders, in_tasks)]
    return found


def _imported_by(name: str, app_folders: Mapping[str, Path], in_tasks: bool) -> Iterator[str]:
    app_name = max((each for each in app_folders if f"{name}.".startswith(f"{each}.")), key=len, default=None)
    if app_name is None:
        return
    base = Path(app_folders[app_name], *name.removeprefix(app_name).split("."))
    package, path = (
        (name, base / "__init__.py") if base.is_dir() else (name.rpartition(".")[0], base.with_suffix(".py"))
    )
    nodes = _nodes(path)
    skipped = set() if in_tasks else {node for task in filter(_is_task, nodes) for node in ast.walk(task)}
    for node in (node for node in nodes if node not in skipped):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (f"{module}.{alias.name}" for alias in node.names)
        elif getattr(node, "id", getattr(node, "attr", "")) in ("import_module", "__import__"):
            # It may import any module of its package.
            yield from (other for other, _ in likely_modules(app_name, app_folders) if other.startswith(f"{package}."))


def _is_task(node: ast.AST) -> bool:
    """A function with another decorator, such as ``@cache`` or ``@staticmethod``, may run while a worker starts."""
    decorators = node.decorator_list if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else []
    names = (ast.unparse(each.func if isinstance(each, ast.Call) else each) for each in decorators)
    return any(name.rpartition(".")[2] in ("task", "shared_task") for name in names)


def _nodes(path: Path, containing: bytes = b"import") -> list[ast.AST]:
    try:
        source = path.read_bytes()
        return list(ast.walk(ast.parse(source))) if containing in source else []
    except (OSError, SyntaxError, ValueError):
        return []
