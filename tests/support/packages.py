"""
Virtual environments that have third-party packages installed alongside this one.

They are cached in `.packages/`, which is safe to delete. Creating one requires a package index.
"""

import re
import sys
import venv
from pathlib import Path

from .documents import ROOT
from .projects import Project

FOLDER = ROOT / ".packages"


def programs_with(*requirements: str) -> Path:
    """Return the bin directory of an environment with *requirements*, such as ``wagtail==8.1.*``."""
    name = re.sub(r"[^\w.-]", "_", "-".join(requirements))
    directory = FOLDER / f"python{sys.version_info[0]}.{sys.version_info[1]}-{name}"
    programs, complete = directory / "bin", directory / "complete"
    if not complete.exists():
        install(directory, "--editable", str(ROOT), "psycopg[binary]", *requirements)
        complete.touch()
    return programs


def install(directory: Path, *requirements: str) -> Path:
    """Create a virtual environment, install *requirements*, and return its bin directory."""
    venv.create(directory, with_pip=True, symlinks=True, clear=True)
    settings = {"PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_CACHE_DIR": str(FOLDER / "cache")}
    pip = Project(directory, settings, directory / "bin")
    pip.run("python", "-m", "pip", "install", "-qq", *requirements)
    pip.run("python", "-m", "pip", "check")
    return directory / "bin"
