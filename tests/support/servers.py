"""Private PostgreSQL servers that a test may stop."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from private_postgres import Server

from .workers import ROOT

SETTINGS = {"fsync": "off"}


@contextmanager
def servers(count: int, running: int | None = None) -> Iterator[list[Server]]:
    """Make *count* copies of a server with the test project's tables, and start all or the first *running*."""
    started = [Server(Path(tempfile.mkdtemp(prefix="pgqueue-server-")), SETTINGS) for _ in range(count)]
    first, *others = started
    try:
        first.start()
        _migrate(first)
        first.stop()
        for server in others:
            subprocess.run(["cp", "-a", first.data, server.folder], check=True)
        for server in started[:running]:
            server.start()
        yield started
    finally:
        for server in started:
            server.stop("immediate")
            shutil.rmtree(server.folder)


def _migrate(server: Server) -> None:
    subprocess.run(
        [sys.executable, "-m", "django", "migrate", "-v", "0"],
        cwd=ROOT,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "tests.settings", "DATABASE_URL": server.url},
        check=True,
    )
