"""Run PgBouncer in front of a server. The benchmarks use this too, so it needs no Django settings."""

import os
import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.parse import quote

import psycopg
from private_postgres import give_to_server_user, server_user

START_SECONDS = 60
PASSWORD = "example"

_CONFIGURATION = """
[databases]
* = {server} {connect_query}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {own_port}
unix_socket_dir =
pool_mode = {mode}
default_pool_size = {pool_size}
max_client_conn = 500
ignore_startup_parameters = extra_float_digits
{login}
{settings}
logfile = {folder}/log
"""
_SECURE_LOGIN = """
auth_type = scram-sha-256
auth_file = {folder}/users
client_tls_sslmode = require
client_tls_key_file = {folder}/key
client_tls_cert_file = {folder}/certificate
"""
_CREATE_CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out certificate -subj /CN=localhost"


def find_pgbouncer():
    return shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")


class PgBouncer:
    """
    A context manager for a pooler in *mode*, in front of the *server* with these connection parameters.

    If it *is_secure*, clients need TLS and SCRAM, as on a hosted database. *settings* are more lines for its file.
    """

    def __init__(self, server, mode, *, pool_size=20, connect_query="", settings="", is_secure=False):
        with psycopg.connect(**{**server, "dbname": "postgres"}) as connection:
            target = {name: getattr(connection.info, name) for name in ("host", "port", "user", "password")}
            secret = connection.pgconn.encrypt_password(PASSWORD.encode(), b"", b"scram-sha-256").decode()
        user, port = target["user"], _free_port()
        self.conninfo = {"host": "127.0.0.1", "port": str(port), "user": user, "password": PASSWORD}
        self.url = f"postgres://{quote(user, safe='')}:{PASSWORD}@127.0.0.1:{port}/postgres"
        self._folder = folder = Path(tempfile.mkdtemp(prefix="pgqueue-pgbouncer-"))
        if is_secure:
            subprocess.run(_CREATE_CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
            (folder / "users").write_text(f'"{user}" "{secret}"\n')
        (folder / "log").touch()
        (folder / "ini").write_text(
            _CONFIGURATION.format(
                server=" ".join(f"{name}={value}" for name, value in target.items() if value),
                own_port=port,
                mode=mode,
                pool_size=pool_size,
                folder=folder,
                connect_query=connect_query and f"connect_query='{connect_query}'",
                login=_SECURE_LOGIN.format(folder=folder) if is_secure else "auth_type = any",
                settings=settings,
            )
        )
        for path in (folder, *folder.iterdir()):
            give_to_server_user(path)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *error):
        self.kill()
        shutil.rmtree(self._folder)

    def start(self):
        assert find_pgbouncer(), "install PgBouncer"
        # Like PostgreSQL, it refuses to run as root.
        self._process = subprocess.Popen([find_pgbouncer(), "-q", self._folder / "ini"], cwd="/", **server_user())
        deadline = time.monotonic() + START_SECONDS
        while not self._is_ready():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"PgBouncer did not start:\n{self._log}")
            time.sleep(0.01)

    def kill(self):
        self._process.kill()
        self._process.wait()

    def count_logins(self):
        return self._log.count("login attempt")

    @property
    def _log(self):
        return (self._folder / "log").read_text()

    def _is_ready(self):
        try:
            psycopg.connect(self.url).close()
        except psycopg.OperationalError:
            return False
        return True


def _free_port():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return free.getsockname()[1]
