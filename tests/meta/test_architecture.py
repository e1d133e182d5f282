"""Import rules: imports point down, there are no cycles, and some modules are imported in one place only."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import django_pgqueue

PACKAGE = "django_pgqueue"
ROOT = Path(django_pgqueue.__file__).parent

# From the top to the bottom. A module may import from its own layer and from those below.
LAYERS = [
    ("admin", "apps", "management", "migrations", "templatetags", "views"),
    ("monitoring",),
    ("problems", "testing"),
    ("backend", "checks", "effects", "logs", "messaging", "middleware", "quotas", "sources", "worker"),
    ("execution",),
    ("models",),
    ("db",),
    ("registry", "schedules", "tasks"),
    ("core", "functions", "query_caches"),
    ("compat", "exceptions", "signals", "sql"),
]
# The same for the worker. `worker.entry` only starts a child, and the other modules beside it are shared.
WORKER_IMPORTS = {
    "supervisor": {"maintenance", "ipc"},
    "maintenance": {"ipc"},
    "child": {"claiming", "slots", "ipc"},
    "claiming": {"slots", "ipc"},
    "slots": {"ipc"},
    "ipc": set(),
}
HEIGHT = {name: -place for place, names in enumerate(LAYERS) for name in names}


def module_name(path: Path) -> str:
    parts = (PACKAGE, *path.relative_to(ROOT).with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


# The contrib apps build on the public API. tests/contrib has their import rules.
MODULES = {module_name(path): path for path in sorted(ROOT.rglob("*.py")) if ROOT / "contrib" not in path.parents}


@cache
def imports(name: str) -> tuple[str, ...]:
    """Every module that *name* imports, including imports inside functions and for type checkers."""
    return tuple(_imports(name))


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


def layer(name: str) -> str:
    return name.split(".")[1]


def names_of(*layers: str) -> list[str]:
    return [name for name in MODULES if name != PACKAGE and layer(name) in layers]


def test_every_module_has_its_layer():
    assert [name for name in MODULES if name != PACKAGE and layer(name) not in HEIGHT] == []


def test_imports_point_down():
    upward = [
        f"{name} imports {imported}"
        for name in MODULES
        if name != PACKAGE
        for imported in inside(name)
        if HEIGHT[layer(imported)] > HEIGHT[layer(name)]
    ]

    assert upward == []


def test_modules_have_no_import_cycles():
    graph = {name: set(inside(name)) - {name} for name in MODULES}

    order = list(TopologicalSorter(graph).static_order())  # raises CycleError, naming them

    assert len(order) == len(MODULES)


def test_top_level_packages_have_no_import_cycles():
    graph = {top: {layer(imported) for name in names_of(top) for imported in inside(name)} - {top} for top in HEIGHT}

    assert len(list(TopologicalSorter(graph).static_order())) == len(HEIGHT)


def test_only_commands_import_the_worker():
    importers = {layer(name) for name in names_of(*HEIGHT) if "worker" in map(layer, inside(name))}

    assert importers == {"worker", "management"}


def test_parts_of_the_worker_import_only_lower_parts():
    def part(name):
        return [*name.split("."), None][2]

    forbidden = [
        f"{name} imports {imported}"
        for name in names_of("worker")
        if part(name) != "entry"
        for imported in inside(name)
        if layer(imported) == "worker"
        and part(imported) in WORKER_IMPORTS.keys() - WORKER_IMPORTS.get(part(name), set()) - {part(name)}
    ]

    assert forbidden == []


def test_nothing_imports_the_package_root():
    assert [name for name in MODULES if PACKAGE in imports(name)] == []


def test_lower_layers_do_not_use_the_app_registry():
    registry = [
        f"{name} imports {imported}"
        for name in names_of("core", "compat", "functions", "db")
        for imported in imports(name)
        if imported.startswith("django.apps")
    ]

    assert registry == []


@pytest.mark.parametrize(
    ("imported", "reader"), [("django.conf", "core.conf"), ("django.tasks", "compat"), ("django_tasks", "compat")]
)
def test_some_modules_are_imported_in_one_place_only(imported, reader):
    importers = {name for name in MODULES for module in imports(name) if f"{module}.".startswith(f"{imported}.")}

    assert importers - {f"{PACKAGE}.{reader}"} == set()


def test_only_compat_knows_that_there_are_two_frameworks():
    named = [
        name
        for name, path in MODULES.items()
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and node.value in ("django.tasks", "django_tasks")
    ]

    assert set(named) == {f"{PACKAGE}.compat"}


def test_select_is_not_used():
    """It raises for descriptors from 1,024 on, which a worker with many children or sockets has."""
    assert [
        name for name, path in MODULES.items() if re.search(r"\bselect\.select\(|wait_select", path.read_text())
    ] == []
