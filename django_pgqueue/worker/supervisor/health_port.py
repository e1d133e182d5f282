"""
``runworker --health-port``: answer HTTP probes from what the supervisor last reported, without querying the database.

One thread serves all clients and never waits for any. ``http.server`` would either wait for a slow client or start a
thread for each, and has no limit on the time of a whole request.
"""

import errno
import re
import socket
import time
from http import HTTPStatus
from typing import NamedTuple

from django_pgqueue.core import clock
from django_pgqueue.worker.ipc.wakeup import Wakeup
from django_pgqueue.worker.threads import RestartingThread

STALLED_SECONDS = 120.0
CLIENT_SECONDS = 5.0
MAX_CLIENTS = 64  # The oldest is dropped, so that silent ones can't keep a probe out.
MAX_REQUEST_BYTES = 65_536
ACCEPT_RETRY_SECONDS = 0.1
IDLE_SECONDS = 3_600.0

_REQUEST_LINE = re.compile(rb"([A-Z]+) ([^\s?]+)(?:\?\S*)? HTTP/1\.\d\r?\n")
_END_OF_HEADERS = re.compile(rb"\n\r?\n")


class _Client(NamedTuple):
    connection: socket.socket
    request: bytearray
    deadline: float


class HealthPort(RestartingThread):
    """Listens on *port* of *host*, or of all addresses if that is empty. Raises ``OSError`` if it can't."""

    def __init__(self, host: str, port: int) -> None:
        super().__init__("pgqueue-health")
        self._listener = _listen(host, port)
        self._listener.setblocking(False)
        self._wakeup = Wakeup()
        self._clients: dict[int, _Client] = {}  # by descriptor, oldest first
        self._is_closing = False
        self.update(is_ready=False, is_login_rejected=False)

    def update(self, *, is_ready: bool, is_login_rejected: bool) -> None:
        """Called by the supervisor, which thereby also shows that it hasn't stalled."""
        self._is_ready = is_ready
        self._is_login_rejected = is_login_rejected
        self._updated_at = clock.now()

    def close(self) -> None:
        self._is_closing = True
        self._wakeup.wake()
        self.join()
        for descriptor in [*self._clients]:
            self._drop(descriptor)
        self._listener.close()
        self._wakeup.close()

    def work(self) -> None:
        while not self._is_closing:
            seconds = min((client.deadline - clock.now() for client in self._clients.values()), default=IDLE_SECONDS)
            readable = self._wakeup.wait(max(seconds, 0.0), [self._listener.fileno(), *self._clients])
            for descriptor, client in [*self._clients.items()]:
                if (descriptor in readable and self._serve(client)) or client.deadline <= clock.now():
                    self._drop(descriptor)
            if self._listener.fileno() in readable:
                self._accept()

    def _accept(self) -> None:
        if len(self._clients) >= MAX_CLIENTS:
            self._drop(next(iter(self._clients)))
        try:
            connection, _ = self._listener.accept()
        except (BlockingIOError, ConnectionError):  # The client has given up.
            return
        except OSError:  # No descriptor is free, and the listener stays readable.
            time.sleep(ACCEPT_RETRY_SECONDS)
            return
        connection.setblocking(False)
        self._clients[connection.fileno()] = _Client(connection, bytearray(), clock.now() + CLIENT_SECONDS)

    def _drop(self, descriptor: int) -> None:
        self._clients.pop(descriptor).connection.close()

    def _serve(self, client: _Client) -> bool:
        """Read from *client*, and reply if its request is complete. Return whether it can be dropped."""
        request, read_before = client.request, len(client.request)
        try:
            request += client.connection.recv(MAX_REQUEST_BYTES - read_before)
            # Wait for the headers, because closing with unread input resets the connection.
            if not _END_OF_HEADERS.search(request, max(read_before - 2, 0)):
                return len(request) in (read_before, MAX_REQUEST_BYTES)
            client.connection.send(_response(self._status(request), has_body=not request.startswith(b"HEAD ")))
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    def _status(self, request: bytearray) -> HTTPStatus:
        if not (line := _REQUEST_LINE.match(request)):
            return HTTPStatus.BAD_REQUEST
        method, path = line.groups()
        if path not in (b"/", b"/ready"):
            return HTTPStatus.NOT_FOUND
        if method not in (b"GET", b"HEAD"):
            return HTTPStatus.METHOD_NOT_ALLOWED
        is_alive = not self._is_login_rejected and clock.now() - self._updated_at < STALLED_SECONDS
        return HTTPStatus.OK if is_alive and (path == b"/" or self._is_ready) else HTTPStatus.SERVICE_UNAVAILABLE


def _response(status: HTTPStatus, *, has_body: bool) -> bytes:
    body = f"{status.phrase}\n"
    lines = [
        f"HTTP/1.1 {status.value} {status.phrase}",
        "Allow: GET, HEAD",
        "Cache-Control: no-store",
        "Connection: close",
        f"Content-Length: {len(body)}",
        "Content-Type: text/plain",
        "",
        body if has_body else "",
    ]
    return "\r\n".join(lines).encode()


def _listen(host: str, port: int) -> socket.socket:
    if host in ("", "::") and socket.has_dualstack_ipv6():
        try:
            return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:  # IPv6 is turned off.
                raise
    addresses = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, *_, address = min(addresses, key=lambda each: each[0] != socket.AF_INET)
    return socket.create_server(address, family=family)
