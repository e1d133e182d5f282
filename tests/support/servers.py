"""Private PostgreSQL servers that a test may stop."""

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from private_postgres import Server

from .workers import ROOT

SETTINGS = {"fsync": "off"}


@contextmanager
def servers(count: int, running: int | None = None, **settings: object) -> Iterator[list[Server]]:
    """Make *count* copies of a server with the test project's tables, and start all or the first *running*."""
    started = [_new_server(**settings) for _ in range(count)]
    try:
        for server in started:
            subprocess.run(["cp", "-a", _migrated_data(), server.folder], check=True)
        for server in started[:running]:
            server.start()
        yield started
    finally:
        for server in started:
            server.stop("immediate")
            shutil.rmtree(server.folder)


def _new_server(**settings: object) -> Server:
    return Server(Path(tempfile.mkdtemp(prefix="pgqueue-server-")), {**SETTINGS, **settings})


@cache
def _migrated_data() -> Path:
    """Return the data directory of a stopped server. It is made once for each test process."""
    server = _new_server()
    atexit.register(shutil.rmtree, server.folder)
    server.start()
    try:
        subprocess.run(
            [sys.executable, "-m", "django", "migrate", "-v", "0"],
            cwd=ROOT,
            env={**os.environ, "DJANGO_SETTINGS_MODULE": "tests.settings", "DATABASE_URL": server.url},
            check=True,
        )
    finally:
        server.stop()
    return server.data
