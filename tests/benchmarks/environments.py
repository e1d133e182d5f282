"""
Install other systems, and old revisions of this one, each in its own directory on first use.

The directories are under $BENCH_HOME, or .venv/benchmarks by default, and are safe to delete. A directory is rebuilt
when its package list changes.
"""

import os
import shutil
import subprocess
import sys
import venv
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.support.projects.releases import extract_package

ROOT = Path(__file__).resolve().parent.parent.parent


def home() -> Path:
    return Path(os.environ.get("BENCH_HOME") or ROOT / ".venv" / "benchmarks").absolute()


def python_with(name: str, packages: Sequence[str]) -> str:
    """Return the interpreter of the virtual environment *name*, with *packages* installed."""

    def install(folder: Path) -> None:
        venv.create(folder, with_pip=True, symlinks=True)
        _run(folder / "bin/python", "-m", "pip", "install", "--disable-pip-version-check", "-qq", *packages)

    version = f"python {sys.version_info.major}.{sys.version_info.minor}"
    return os.fspath(_folder(name, [version, *packages], install) / "bin/python")


def node_modules(name: str, packages: Sequence[str]) -> Path:
    """Return the ``node_modules`` directory of the environment *name*, with *packages* installed."""

    def install(folder: Path) -> None:
        folder.mkdir()
        _run("npm", "install", "--silent", "--no-fund", "--no-audit", "--prefix", folder, *packages)

    return _folder(name, packages, install) / "node_modules"


def package_at(revision: str) -> tuple[str, Path]:
    """Return the short hash of *revision* and a directory that contains the package at that revision."""
    commit = _run("git", "-C", ROOT, "rev-parse", "--short", f"{revision}^{{commit}}").strip()

    def install(folder: Path) -> None:
        extract_package(commit, folder)

    return commit, _folder(commit, [commit], install)


def _folder(name: str, packages: Sequence[str], install: Callable[[Path], None]) -> Path:
    folder = home() / name
    wanted = "\n".join(packages)
    marker = folder / "packages.txt"
    if not marker.exists() or marker.read_text() != wanted:
        print(f"Installing {', '.join(packages)} into {folder}", file=sys.stderr, flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        folder.parent.mkdir(parents=True, exist_ok=True)
        install(folder)
        marker.write_text(wanted)
    return folder


def _run(*command: str | Path) -> str:
    process = subprocess.run([*map(os.fspath, command)], capture_output=True, text=True)
    if process.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))} failed:\n{process.stdout}{process.stderr}")
    return process.stdout
