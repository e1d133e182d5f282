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

import psycopg
from private_postgres import Server, give_to_server_user

from tests.support.helpers import sql, wait_until
from tests.support.workers.processes import ROOT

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


def ask(server, statement):
    with psycopg.connect(server.url, autocommit=True) as connection:
        return sql(connection, statement)


def configure(server, name, value):
    ask(server, f"ALTER SYSTEM SET {name} = '{value}'")
    ask(server, "SELECT pg_reload_conf()")
    wait_until(lambda: ask(server, f"SHOW {name}") == [(value,)], f"{name} to be reloaded")


def follow(standby, primary):
    """Start the stopped server *standby* as a standby of *primary*."""
    (standby.data / "standby.signal").touch()
    give_to_server_user(standby.data / "standby.signal")
    standby.start()
    configure(standby, "primary_conninfo", f"host={primary.sockets} user=postgres")
    wait_until(lambda: ask(primary, "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"), "replication")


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
