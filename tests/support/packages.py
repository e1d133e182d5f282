"""
Virtual environments that have third-party packages installed alongside this one.

They are cached in `.packages/`, which is safe to delete. Creating one requires a package index.
"""

import re
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

from .documents import ROOT
from .projects import Project

FOLDER = ROOT / ".packages"
METADATA = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def programs_with(*requirements: str) -> Path:
    """Return the bin directory of an environment with *requirements*, such as ``wagtail==8.1.*``."""
    name = re.sub(r"[^\w.-]", "_", "-".join(requirements))
    directory = FOLDER / f"python{sys.version_info[0]}.{sys.version_info[1]}-{name}"
    programs, complete = directory / "bin", directory / "complete"
    if not complete.exists():
        install(directory, *METADATA["dependencies"], "psycopg[binary]", *requirements)
        # Equivalent to an editable install, which would first install a build backend.
        Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}), "checkout.pth").write_text(f"{ROOT}\n")
        complete.touch()
    return programs


def install(directory: Path, *requirements: str) -> Path:
    """Create a virtual environment, install *requirements*, and return its bin directory."""
    venv.create(directory, symlinks=True, clear=True)
    pip(directory, "install", "-qq", "--no-compile", *requirements)  # Most modules are never imported.
    pip(directory, "check")
    return directory / "bin"


def pip(directory: Path, *arguments: str) -> str:
    """Run this environment's pip on the one in *directory*, which saves installing pip there."""
    settings = {"PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_CACHE_DIR": str(FOLDER / "cache")}
    return Project(directory, settings).run(sys.executable, "-m", "pip", "--python", str(directory), *arguments)
