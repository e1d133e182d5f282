"""PgBouncer in front of the test server, for workers to connect through."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

import psycopg
from django.db import connections
from private_postgres import give_to_server_user, server_user

from .helpers import wait_until

_CONFIGURATION = """
[databases]
* = {server} {connect_query}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {own_port}
unix_socket_dir =
auth_type = any
pool_mode = {mode}
default_pool_size = {pool_size}
max_client_conn = 500
ignore_startup_parameters = extra_float_digits
{settings}
logfile = {folder}/log
pidfile = {folder}/pid
"""


@contextmanager
def pgbouncer(mode: str, *, pool_size: int = 20, connect_query: str = "", settings: str = "") -> Iterator[str]:
    """Run PgBouncer in pool mode *mode*, with more *settings*; yields the URL of a database "postgres" through it."""
    user, server = _server()
    folder = Path(tempfile.mkdtemp(prefix="pgqueue-pgbouncer-"))
    own_port = _free_port()
    (folder / "ini").write_text(
        _CONFIGURATION.format(
            server=server,
            own_port=own_port,
            mode=mode,
            pool_size=pool_size,
            folder=folder,
            connect_query=connect_query and f"connect_query='{connect_query}'",
            settings=settings,
        )
    )
    for path in (folder, folder / "ini"):
        give_to_server_user(path)
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    assert program, "install PgBouncer"
    process = subprocess.Popen(
        [program, "-q", str(folder / "ini")], cwd="/", **server_user()
    )  # PgBouncer also refuses to run as root
    url = f"postgres://{quote(user, safe='')}@127.0.0.1:{own_port}/postgres"
    try:
        wait_until(lambda: _is_ready(url, process, folder / "log"), "PgBouncer")
        yield url
    finally:
        process.terminate()
        process.wait(30)
        shutil.rmtree(folder)


def _server() -> tuple[str, str]:
    """Return the test database's user, and PgBouncer's connection string for its server."""
    parameters = connections["default"].get_connection_params()
    chosen = {name: parameters[name] for name in ("host", "port", "user", "password") if parameters.get(name)}
    with psycopg.connect(dbname="postgres", **chosen) as connection:
        info = connection.info
        server = f"host={info.host} port={info.port} user={info.user}"
        return info.user, f"{server} password={info.password}" if info.password else server


def _free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return free.getsockname()[1]


def _is_ready(url: str, process: subprocess.Popen, log: Path) -> bool:
    assert process.poll() is None, f"PgBouncer has ended:\n{log.read_text() if log.exists() else ''}"
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True
