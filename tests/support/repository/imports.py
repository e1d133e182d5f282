"""The layers of the package, and the imports between its modules."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import django_pgqueue

PACKAGE = "django_pgqueue"
ROOT = Path(django_pgqueue.__file__).parent

# From the top to the bottom. A module may import from its own layer and from those below.
LAYERS = [
    ("admin", "apps", "management", "migrations", "templatetags", "views"),
    ("monitoring",),
    ("problems", "testing"),
    ("backend", "checks", "effects", "logs", "messaging", "middleware", "overrides", "quotas", "sources", "worker"),
    ("execution",),
    ("models",),
    ("db",),
    ("registry", "schedule_search", "schedules", "tasks"),
    ("core", "functions", "query_caches"),
    ("compat", "exceptions", "signals", "sql", "version"),
]


def module_name(path: Path) -> str:
    parts = (PACKAGE, *path.relative_to(ROOT).with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


# The contrib apps build on the public API. tests/contrib/celery has their import rules.
MODULES = {module_name(path): path for path in sorted(ROOT.rglob("*.py")) if ROOT / "contrib" not in path.parents}

# The one import that points up. It is only for type checkers: `JobResult.dependency_jobs` returns a queryset of jobs.
RETURN_TYPES = {(f"{PACKAGE}.core.job_result", f"{PACKAGE}.models")}


@cache
def imports(name: str) -> tuple[str, ...]:
    """Every module that *name* imports, including imports inside functions and for type checkers."""
    return tuple(imported for imported in _imports(name) if (name, imported) not in RETURN_TYPES)


def _imports(name: str) -> Iterator[str]:
    path = MODULES[name]
    package = name if path.name == "__init__.py" else name.rpartition(".")[0]
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            base = ".".join([*parents, *([node.module] if node.module else [])])
            for alias in node.names:
                member = f"{base}.{alias.name}"
                yield member if member in MODULES or not base.startswith(PACKAGE) else base


def inside(name: str) -> list[str]:
    """The modules of this package that *name* imports."""
    return [imported for imported in imports(name) if imported in MODULES and imported != PACKAGE]
