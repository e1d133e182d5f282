"""
A TCP proxy on loopback that delays each request and counts round trips.

A round trip begins when a client sends after it has received, so pipelined statements count once and share one delay.
"""

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

from .server import Databases


@contextmanager
def delayed(databases: Databases, seconds: float) -> Iterator[tuple[Databases, list[int]]]:
    """Yield *databases* as reached through a proxy, and a list that collects the start of each round trip, in ns."""
    trips: list[int] = []

    class Link(BaseRequestHandler):
        is_answered = True

        def handle(self) -> None:
            with _connect(databases.conninfo) as server:
                self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                replies = threading.Thread(target=_forward, args=(server, self.request, 0, self.on_reply))
                replies.start()
                _forward(self.request, server, seconds, self.on_request)
                replies.join()

        def on_request(self) -> None:
            if self.is_answered:
                trips.append(time.monotonic_ns())
            self.is_answered = False

        def on_reply(self) -> None:
            self.is_answered = True

    with ThreadingTCPServer(("127.0.0.1", 0), Link) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        address = {"host": "127.0.0.1", "port": str(proxy.server_address[1])}
        try:
            yield Databases(databases.conninfo | address, databases.directory), trips
        finally:
            proxy.shutdown()


def _connect(conninfo: dict[str, str]) -> socket.socket:
    host, port = conninfo["host"], conninfo.get("port", "5432")
    if host.startswith("/"):
        server = socket.socket(socket.AF_UNIX)
        server.connect(f"{host}/.s.PGSQL.{port}")
    else:
        server = socket.create_connection((host, int(port)))
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server


def _forward(source: socket.socket, target: socket.socket, seconds: float, on_data: Callable[[], None]) -> None:
    """Send *target* what *source* sends, *seconds* later, until either closes."""
    held: deque[tuple[float, bytes]] = deque()
    sources = [source]
    with suppress(OSError):
        while sources or held:
            # Unlike poll() and epoll(), select() doesn't round its timeout up to a millisecond.
            if select.select(sources, [], [], max(held[0][0] - time.monotonic(), 0) if held else None)[0]:
                if data := source.recv(1 << 16):
                    on_data()
                    held.append((time.monotonic() + seconds, data))
                else:
                    sources = []
            while held and held[0][0] <= time.monotonic():
                target.sendall(held.popleft()[1])
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
