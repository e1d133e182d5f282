"""A PostgreSQL server that listens on TCP and can be stopped and killed."""

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import private_postgres
import psycopg

PASSWORD = "rotated"  # The server asks for it only during the fault `rotate_password`.


class Server(private_postgres.Server):
    """A server with *connections* as its max_connections, plus any other *settings*."""

    def __init__(
        self,
        directory: Path,
        connections: int,
        settings: Mapping[str, object] | None = None,
        *,
        programs: Path | None = None,
    ) -> None:
        self.port = free_port()
        all_settings = {
            "listen_addresses": "127.0.0.1",
            "port": self.port,
            "max_connections": connections,
            "log_line_prefix": "%m %p %a ",
            **(settings or {}),
        }
        super().__init__(directory / "server", all_settings, programs=programs)

    @property
    def outside(self) -> str:
        """A conninfo that bypasses the proxy. Only a server restart affects these connections."""
        login = f"user=postgres password={PASSWORD}"
        return f"host=127.0.0.1 port={self.port} {login} dbname=postgres application_name=outside"

    def connect(self) -> psycopg.Connection:
        """Open a direct autocommit connection with a short lock timeout."""
        options = "-c lock_timeout=500ms -c default_transaction_read_only=off"
        return psycopg.connect(self.outside, autocommit=True, connect_timeout=5, options=options)

    def fetch(self, statement: str, parameters: Any = None) -> list[tuple]:
        """Run one statement on a direct connection and return its rows."""
        with self.connect() as connection:
            cursor = connection.execute(statement, parameters)
            return cursor.fetchall() if cursor.description else []


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return taken.getsockname()[1]
