"""
Environments in which other people's packages are installed beside this one, as projects have them.

They are made in `.packages/` of this checkout, which may be deleted at any time, and serve later runs, too. Needs a
package index.
"""

import re
import sys
import venv
from pathlib import Path

from .documents import ROOT
from .projects import Project

FOLDER = ROOT / ".packages"


def programs_with(*requirements: str) -> Path:
    """Return the folder of the programs of an environment that has *requirements*, such as ``wagtail==8.1.*``."""
    name = re.sub(r"[^\w.-]", "_", "-".join(requirements))
    directory = FOLDER / f"python{sys.version_info[0]}.{sys.version_info[1]}-{name}"
    programs, complete = directory / "bin", directory / "complete"
    if not complete.exists():
        install(directory, "--editable", str(ROOT), "psycopg[binary]", *requirements)
        complete.touch()
    return programs


def install(directory: Path, *requirements: str) -> Path:
    """Make a new virtual environment in which *requirements* are installed; return the folder of its programs."""
    venv.create(directory, with_pip=True, symlinks=True, clear=True)
    settings = {"PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_CACHE_DIR": str(FOLDER / "cache")}
    pip = Project(directory, settings, directory / "bin")
    pip.run("python", "-m", "pip", "install", "-qq", *requirements)
    pip.run("python", "-m", "pip", "check")
    return directory / "bin"
