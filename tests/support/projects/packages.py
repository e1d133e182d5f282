"""
Virtual environments that have the latest releases of third-party packages installed alongside this one.

They are cached in `.packages/`, which is safe to delete. Using one requires a package index, because a newer release
replaces it.
"""

import fcntl
import json
import re
import sys
import sysconfig
import tomllib
import venv
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from tests.support.projects.project import Project
from tests.support.repository.documents import ROOT

FOLDER = ROOT / ".packages"
METADATA = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
DEPENDENCIES = (*METADATA["dependencies"], "psycopg[binary]")
# Their latest releases work with Django 6.1, but declare Django <6.1.
IGNORES_DJANGO_BOUND = ("django-celery-beat", "django-prometheus")


@cache
def programs_with(*packages: str) -> Path:
    """
    Return the bin directory of an environment with the latest releases of *packages*. Fail if they conflict.

    It shares this package's dependencies with the others, so that Django is installed and compiled once. If
    *packages* need another version of one, pip installs it in this environment, where it takes precedence.
    """
    # The checkout on the path is equivalent to an editable install, which would first install a build backend.
    return _cached("-".join(packages), packages, [_site_packages(_dependencies()), ROOT]) / "bin"


def latest_releases(*packages: str) -> list[dict]:
    """Return the metadata of each package's latest release, whichever versions of Python and Django it declares."""
    flags = ("--dry-run", "--no-deps", "--ignore-installed", "--ignore-requires-python", "--report", "-")
    report = json.loads(pip(Path(sys.prefix), "install", "-qq", *flags, *packages))
    return [each["metadata"] for each in report["install"]]


@cache
def _dependencies() -> Path:
    return _cached("dependencies", DEPENDENCIES, ())


def _cached(name: str, packages: Sequence[str], paths: Sequence[Path]) -> Path:
    # Unless a release is pinned, pip resolves a conflict by choosing an older one.
    requirements, forced = [*DEPENDENCIES, *(each for each in packages if each not in IGNORES_DJANGO_BOUND)], []
    for release in latest_releases(*packages):
        pin = f"{release['name']}=={release['version']}"
        if release["name"] in IGNORES_DJANGO_BOUND:
            forced.append(pin)
            requirements += [each for each in release["requires_dist"] if not re.match(r"(?i)django(?![\w-])", each)]
        else:
            requirements.append(pin)
    contents = "\n".join(sorted([*requirements, *forced]))
    directory = FOLDER / re.sub(r"[^\w.-]", "_", f"python{sys.version_info[0]}.{sys.version_info[1]}-{name}")
    FOLDER.mkdir(exist_ok=True)
    with Path(f"{directory}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test process may need the same environment.
        if not (complete := directory / "complete").exists() or complete.read_text() != contents:
            install(directory, *requirements, paths=paths)
            if forced:
                pip(directory, "install", "-qq", "--no-compile", "--no-deps", *forced)
            complete.write_text(contents)
    return directory


def install(directory: Path, *requirements: str, paths: Sequence[Path] = ()) -> Path:
    """Create a virtual environment that also imports from *paths*, install *requirements*, and return its bin."""
    venv.create(directory, symlinks=True, clear=True)
    (_site_packages(directory) / "paths.pth").write_text("".join(f"{path}\n" for path in paths))
    pip(directory, "install", "-qq", "--no-compile", *requirements)  # Most modules are never imported.
    pip(directory, "check")
    return directory / "bin"


def _site_packages(directory: Path) -> Path:
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}))


def pip(directory: Path, *arguments: str) -> str:
    """Run this environment's pip on the one in *directory*, which saves installing pip there."""
    settings = {"PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_CACHE_DIR": str(FOLDER / "cache")}
    return Project(directory, settings).run(sys.executable, "-m", "pip", "--python", str(directory), *arguments)
