"""A private Redis server on loopback TCP, with Redis's default settings."""

import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..chaos.server import free_port
from .processes import running

START_SECONDS = 10.0


@contextmanager
def private_redis(directory: Path) -> Iterator[int]:
    """Run a server with its files in *directory* until the block exits. Yield its port."""
    if not (program := shutil.which("redis-server")):
        raise RuntimeError("redis-server is not installed. On Debian, install the package of that name.")
    port = free_port()
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory.absolute())]
    with running([command], {}, directory / "redis.log") as server:
        deadline = time.monotonic() + START_SECONDS
        while "Ready to accept connections" not in server.log:
            if server.any_exited or time.monotonic() > deadline:
                raise RuntimeError(f"redis-server did not start:\n{server.log}")
            time.sleep(0.02)
        yield port


def ask_redis(port: int, command: str) -> str:
    """Send *command*, whose reply must be a status or an integer, and return the reply."""
    with socket.create_connection(("127.0.0.1", port)) as connection, connection.makefile() as replies:
        connection.sendall(f"{command}\r\n".encode())
        reply = replies.readline()
    if not reply.startswith(("+", ":")):
        raise RuntimeError(f"Redis answered {command} with {reply!r}.")
    return reply[1:].strip()
