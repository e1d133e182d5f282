"""
Virtual environments that have third-party packages installed alongside this one.

They are cached in `.packages/`, which is safe to delete. Creating one requires a package index.
"""

import fcntl
import re
import sys
import sysconfig
import tomllib
import venv
from collections.abc import Sequence
from pathlib import Path

from .documents import ROOT
from .projects import Project

FOLDER = ROOT / ".packages"
METADATA = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def programs_with(*requirements: str) -> Path:
    """
    Return the bin directory of an environment with *requirements*, such as ``wagtail==8.1.*``.

    It shares this package's dependencies with the others, so that Django is installed and compiled once. If
    *requirements* need another version of one, pip installs it in this environment, where it takes precedence.
    """
    shared = _cached("dependencies", (), ())
    # The checkout on the path is equivalent to an editable install, which would first install a build backend.
    return _cached("-".join(requirements), requirements, [_site_packages(shared), ROOT]) / "bin"


def _cached(name: str, requirements: Sequence[str], paths: Sequence[Path]) -> Path:
    directory = FOLDER / re.sub(r"[^\w.-]", "_", f"python{sys.version_info[0]}.{sys.version_info[1]}-{name}")
    FOLDER.mkdir(exist_ok=True)
    with Path(f"{directory}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test process may need the same environment.
        if not (complete := directory / "complete").exists():
            install(directory, *METADATA["dependencies"], "psycopg[binary]", *requirements, paths=paths)
            complete.touch()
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
