"""
Two hosts in network namespaces, joined by a link that can lose packets. One runs PostgreSQL, and the other workers.

A killed process closes its sockets, and a stalled proxy still acknowledges packets. A lost machine does neither.
Traffic stays between the two hosts. The test and its local workers reach the server through its Unix socket.
"""

import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from signal import SIGKILL

import psycopg
from private_postgres import Server, give_to_server_user, server_user

from tests.support.helpers import sql
from tests.support.repository.documents import ROOT
from tests.support.workers.process_groups import signal_group

SERVER_ADDRESS, REMOTE_ADDRESS = "10.77.0.1", "10.77.0.2"
START_SERVER = """
import json, pathlib, sys, private_postgres
private_postgres.Server(pathlib.Path(sys.argv[1]), json.loads(sys.argv[2])).start()
"""
PGBOUNCER_INI = """
[databases]
* = host={folder} user=postgres
[pgbouncer]
listen_addr = {address}
listen_port = 6432
unix_socket_dir =
auth_type = any
pool_mode = transaction
{settings}
"""


class Hosts:
    """The two hosts, with a copy of the project in ledger/ in *folder*. *cleanup* removes them."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.folder = shutil.copytree(Path(__file__).with_name("ledger"), folder / "ledger")
        (self.folder / "started").mkdir()
        self._cleanup = cleanup
        self._remote_processes: list[subprocess.Popen] = []
        self._server_host, self._remote_host = (f"pgqueue-{name}-{secrets.token_hex(4)}" for name in ("db", "remote"))
        self._connect_hosts()
        self._start_server()

    def _connect_hosts(self) -> None:
        for host in (self._server_host, self._remote_host):
            _run("ip", "netns", "add", host)
            self._cleanup.callback(_run, "ip", "netns", "delete", host)
        _run(*f"ip -n {self._server_host} link add wire type veth peer name wire netns {self._remote_host}".split())
        for host, address in ((self._server_host, SERVER_ADDRESS), (self._remote_host, REMOTE_ADDRESS)):
            _run("ip", "-n", host, "address", "add", f"{address}/24", "dev", "wire")
            for link in ("wire", "lo"):
                _run("ip", "-n", host, "link", "set", link, "up")

    def _start_server(self) -> None:
        self._server = Server(Path(tempfile.mkdtemp(prefix="pgqueue-hosts-")))
        self._cleanup.callback(shutil.rmtree, self._server.folder)
        self._cleanup.callback(self._server.stop, "immediate")
        rules = self._server.folder / "rules"
        rules.write_text(f"local all all trust\nhost all all {SERVER_ADDRESS}/24 trust\n")
        give_to_server_user(rules)
        settings = json.dumps({"listen_addresses": SERVER_ADDRESS, "hba_file": str(rules), "fsync": "off"})
        command = [sys.executable, "-c", START_SERVER, self._server.folder, settings]
        _run("ip", "netns", "exec", self._server_host, *command, cwd=ROOT / "example_project")
        self.sql("CREATE DATABASE other")
        for name in ("postgres", "other"):
            self.sql("CREATE TABLE entry (name text PRIMARY KEY)", database=name)
        assert self.python("-m", "django", "migrate", "-v0").wait() == 0, self.log

    # ---- The database

    def connect(self, database: str = "postgres") -> psycopg.Connection:
        """Return a connection that is closed when the test ends."""
        connection = psycopg.connect(self._server.url, dbname=database, autocommit=True)
        self._cleanup.callback(connection.close)
        return connection

    def sql(self, statement: str, parameters=None, database: str = "postgres") -> list[tuple]:
        with psycopg.connect(self._server.url, dbname=database, autocommit=True) as connection:
            return sql(connection, statement, parameters)

    def start_pgbouncer(self, settings: str) -> dict[str, str]:
        """Start it on the server's host, in transaction mode. Return the environment for its clients."""
        ini = self._server.folder / "pgbouncer.ini"
        ini.write_text(PGBOUNCER_INI.format(folder=self._server.folder, address=SERVER_ADDRESS, settings=settings))
        user = ["setpriv", "--clear-groups", *"--reuid={user} --regid={group}".format(**server_user()).split()]
        self._start(["ip", "netns", "exec", self._server_host, *user, "pgbouncer", ini], _with_system_programs())
        return {"PGPORT": "6432"}

    # ---- The project's processes

    def python(self, *arguments: str, is_remote: bool = False, **variables: str) -> subprocess.Popen:
        """Start Python in the project."""
        environment = _with_system_programs() | {
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": os.pathsep.join(map(str, [self.folder, ROOT])),
            "PGHOST": SERVER_ADDRESS if is_remote else str(self._server.sockets),
            "PGUSER": "postgres",
            **variables,
        }
        namespace = ["ip", "netns", "exec", self._remote_host] if is_remote else []
        process = self._start([*namespace, sys.executable, *arguments], environment)
        if is_remote:
            self._remote_processes.append(process)
        return process

    def _start(self, command: list, environment: dict[str, str]) -> subprocess.Popen:
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdout=log, stderr=log, start_new_session=True
            )
        self._cleanup.callback(_kill, process)
        return process

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    # ---- Faults

    def partition(self) -> None:
        self._drop("", "")

    def cut_off(self, database: str | None = None) -> list[int]:
        """Drop the packets of the open connections, or of those to one *database*. Return their sessions' ids."""
        query = (
            "SELECT pid, client_port FROM pg_stat_activity WHERE client_port > 0 AND datname = coalesce(%s, datname)"
        )
        sessions = dict(self.sql(query, [database]))
        ports = ", ".join(map(str, sessions.values()))
        self._drop(f"tcp sport {{ {ports} }}", f"tcp dport {{ {ports} }}")
        return list(sessions)

    def heal(self) -> None:
        for host in (self._server_host, self._remote_host):
            _run("ip", "netns", "exec", host, "nft", "flush", "ruleset")

    def lose_remote_host(self) -> None:
        self.partition()
        for process in self._remote_processes:
            _kill(process)

    def fail_over(self) -> None:
        """Lose the open connections and their sessions, and accept new ones, as when a standby takes over."""
        self.sql("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) AS pid", [self.cut_off()])

    def _drop(self, at_server: str, at_remote: str) -> None:
        """Drop the matching packets on input. A sender would notice if its own kernel dropped them."""
        for host, condition in ((self._remote_host, at_remote), (self._server_host, at_server)):
            chain = f"type filter hook input priority 0; iifname wire {condition} drop;"
            _run("ip", "netns", "exec", host, "nft", f"table inet faults {{ chain input {{ {chain} }}; }}")


@contextmanager
def two_hosts(folder: Path) -> Iterator[Hosts]:
    with ExitStack() as cleanup:
        yield Hosts(folder, cleanup)


def _with_system_programs() -> dict[str, str]:
    return {**os.environ, "PATH": f"{os.environ['PATH']}:/usr/sbin"}


def _run(*command, cwd: Path | None = None) -> None:
    subprocess.run(command, cwd=cwd, env=_with_system_programs(), check=True)


def _kill(process: subprocess.Popen) -> None:
    if process.returncode is None:  # Otherwise its id may have been reused.
        signal_group(process.pid, SIGKILL)
        process.wait()
