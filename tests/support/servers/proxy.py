"""
A TCP proxy between workers and PostgreSQL that fails on demand. It runs on threads of the test process.

    with Proxy.to_database() as proxy:
        worker = start_worker(DATABASE_URL=proxy.url).wait_ready()
        proxy.blackhole()           # half-open: discard all traffic without telling either side
        proxy.forward()             # new connections work again; blackholed ones don't
        proxy.blackhole(new=False)  # only open connections, like a firewall that lost its state
        proxy.blackhole(new=False, name="pgqueue bell")  # only those with this application_name prefix
        proxy.reset()               # reset open connections
        proxy.refuse()              # also refuse new ones, until forward()
        lost = proxy.drop_commit_reply("UPDATE django_pgqueue_job")
        lost.wait(10)               # committed, but the client never finds out
        with proxy.recording() as statements:
            ...                     # the statements that each session sends
        with proxy.round_trips() as trips:
            ...                     # the statements of each round trip

The proxy still reads from blackholed connections, so the kernels acknowledge the data and neither ``tcp_user_timeout``
nor keepalives fire. The server is not told when a client abandons such a connection. It keeps the session and its locks
until one of its own timeouts, `reset_blackholed`, or `close`.

The proxy declines encryption, because it parses the statements.
"""

import re
import select
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote

from django.db import connections

from tests.support.helpers import database_alias

_NO_ENCRYPTION = {80877103, 80877104}  # SSLRequest, GSSENCRequest
_CANCEL = 80877102
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER: close() sends RST


class DroppedReply:
    """A COMMIT reply that the proxy will drop. `wait` blocks until it has."""

    def __init__(self, pattern: str, silently: bool) -> None:
        self.pattern = re.compile(pattern)
        self.silently = silently
        self._happened = threading.Event()

    @property
    def happened(self) -> bool:
        return self._happened.is_set()

    def wait(self, seconds: float) -> None:
        assert self._happened.wait(seconds), f"no COMMIT after {self.pattern.pattern!r} has passed"


class Proxy:
    """Forwards from `port` on 127.0.0.1 to *server*, a (host, port) pair or a Unix socket path. Thread-safe."""

    def __init__(self, server: tuple[str, int] | str, user: str = "", password: str = "", dbname: str = "") -> None:
        self._server = server
        self.user = user
        self._password, self._dbname = password, dbname
        self._lock = threading.Lock()
        self._links: list[_Link] = []
        self._threads: list[threading.Thread] = []
        self._mode = "forward"
        self._traps: list[DroppedReply] = []
        self._is_closed = False
        self._records: list[list[tuple[str, str]]] = []
        self._trips: list[list[str]] | None = None
        self.accepted = 0  # connections so far
        self._listening = self._listen(0)
        self.port: int = self._listening.getsockname()[1]
        self._start(self._accept, "proxy-accept")

    @classmethod
    @contextmanager
    def to_database(cls, alias: str = "default") -> Iterator[Proxy]:
        """A proxy to the server of a database in DATABASES, closed with the block."""
        connection = connections[alias]
        connection.ensure_connection()
        info = connection.connection.info
        server = f"{info.host}/.s.PGSQL.{info.port}" if info.host.startswith("/") else (info.host, info.port)
        proxy = cls(server, info.user, info.password, info.dbname)
        try:
            yield proxy
        finally:
            proxy.close()

    @property
    def url(self) -> str:
        """The database's URL through this proxy."""
        credentials = quote(self.user, safe="") + (f":{quote(self._password, safe='')}" if self._password else "")
        return f"postgres://{credentials}@127.0.0.1:{self.port}/{self._dbname}"

    @contextmanager
    def alias(self, name: str = "proxied", **options: Any) -> Iterator[str]:
        """Another alias of the test's database, through this proxy, with *options* added to its OPTIONS."""
        with database_alias(name, **options) as connection:
            connection.settings_dict.update(HOST="127.0.0.1", PORT=self.port)
            yield name

    @property
    def open_connections(self) -> int:
        with self._lock:
            return sum(not link.is_closed for link in self._links)

    @contextmanager
    def recording(self) -> Iterator[list[tuple[str, str]]]:
        """Yield a list that collects (application_name, statement) for each statement sent inside the block."""
        statements: list[tuple[str, str]] = []
        self._records = [*self._records, statements]
        try:
            yield statements
        finally:
            self._records = [record for record in self._records if record is not statements]

    @contextmanager
    def round_trips(self) -> Iterator[list[list[str]]]:
        """Yield a list that collects the statements of each round trip inside the block, except for preparing."""
        self._trips = []
        try:
            yield self._trips
        finally:
            self._trips = None

    # ---- faults

    def forward(self) -> None:
        """Let new connections work again. Blackholed ones have lost data and stay blackholed."""
        with self._lock:
            was_refusing = self._mode == "refuse"
            self._mode = "forward"
            if was_refusing:
                self._listening = self._listen(self.port)
                self._start(self._accept, "proxy-accept")

    def blackhole(self, *, new: bool = True, name: str = "") -> None:
        """
        Discard traffic in both directions on open connections whose application_name starts with *name*.

        If *new* is true, do the same for all connections opened from now on.
        """
        with self._lock:
            if self._mode != "refuse":  # refusing lasts until forward()
                self._mode = "blackhole" if new else "forward"
            for link in self._links:
                if link.application_name.startswith(name):
                    link.is_blackholed = True

    def reset_blackholed(self) -> None:
        """Reset the blackholed connections at both ends, as when a network partition heals."""
        self._cut([link for link in self._links if link.is_blackholed])

    def reset(self) -> None:
        """Reset all open connections with RST."""
        self._cut(list(self._links))

    def refuse(self) -> None:
        """Reset all open connections, and refuse new ones until `forward`."""
        with self._lock:
            self._mode = "refuse"
            with suppress(OSError):
                self._listening.shutdown(socket.SHUT_RDWR)  # wakes accept()
            self._listening.close()
        self.reset()

    def drop_commit_reply(self, pattern: str, *, silently: bool = False) -> DroppedReply:
        """
        Drop the reply to the next COMMIT of a transaction with a statement that matches the regular expression
        *pattern*.

        In autocommit mode, drop the reply to the statement itself. The connection is then reset, or blackholed if
        *silently*.
        """
        lost = DroppedReply(pattern, silently)
        with self._lock:
            self._traps.append(lost)
        return lost

    def clear_traps(self) -> None:
        """Cancel the `drop_commit_reply` requests that no statement has matched yet."""
        with self._lock:
            self._traps.clear()

    def close(self) -> None:
        """Reset all connections and stop the threads."""
        self._is_closed = True
        self.refuse()
        for thread in self._threads:
            thread.join(10)

    # ---- internals

    def _listen(self, port: int) -> socket.socket:
        listening = socket.socket()
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind(("127.0.0.1", port))
        listening.listen(128)
        return listening

    def _start(self, target: Any, name: str, *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, name=name, daemon=True)
        self._threads = [*(thread for thread in self._threads if thread.is_alive()), thread]
        thread.start()

    def _accept(self) -> None:
        listening = self._listening
        while True:
            try:
                client, _ = listening.accept()
            except OSError:  # refusing, or closed
                return
            with self._lock:
                self.accepted += 1
                if self._mode == "refuse" or self._is_closed:
                    _close(client)
                    return
                link = _Link(client, self)
                link.is_blackholed = self._mode == "blackhole"
                self._links = [*(link for link in self._links if not link.is_closed), link]
                self._start(link.run, "proxy-link")

    def _connect(self) -> socket.socket:
        if isinstance(self._server, str):
            server = socket.socket(socket.AF_UNIX)
            server.connect(self._server)
            return server
        server = socket.create_connection(self._server, 10)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return server

    def _record(self, application_name: str, statement: str) -> None:
        for record in self._records:
            record.append((application_name, statement))

    def _record_trip(self, statements: list[str]) -> None:
        if statements and (trips := self._trips) is not None:
            trips.append(statements)

    def _take_trap(self, statement: str) -> DroppedReply | None:
        with self._lock:
            for trap in self._traps:
                if trap.pattern.search(statement):
                    self._traps.remove(trap)
                    return trap
        return None

    def _restore_trap(self, trap: DroppedReply) -> None:
        with self._lock:
            self._traps.append(trap)

    def _cut(self, links: list[_Link]) -> None:
        for link in links:
            link.cut()


class _Link:
    """One client connection, on its own thread. It connects to the server after the client's startup message."""

    def __init__(self, client: socket.socket, proxy: Proxy) -> None:
        self.is_blackholed = False
        self.is_closed = False
        self._client = client
        self._proxy = proxy
        self._server: socket.socket | None = None
        self._from_client = b""
        self._reply = b""  # the reply to be dropped
        self._is_started = False
        self.application_name = ""
        self._prepared: dict[str, str] = {}  # statements by their names
        self._trip: list[str] = []  # the statements since the client last waited
        self._is_in_transaction = False
        self._trap: DroppedReply | None = None  # of the open transaction
        self._is_committing = False
        self._wake_reader, self._wake_writer = socket.socketpair()

    def cut(self) -> None:
        """Reset both sides. Thread-safe."""
        with suppress(OSError):
            self._wake_writer.send(b"x")

    def run(self) -> None:
        try:
            # Messages are forwarded one at a time, and Nagle's algorithm would delay all but the first by 40 ms.
            self._client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._pump()
        except OSError:
            pass  # one side has closed, so close the other
        finally:
            self.is_closed = True
            if self._trap is not None and not self._trap.happened:
                self._proxy._restore_trap(self._trap)
            for side in (self._client, self._server, self._wake_reader, self._wake_writer):
                if side is not None:
                    _close(side)

    def _pump(self) -> None:
        is_client_connected = True
        while True:
            sides = [self._wake_reader]
            if is_client_connected:
                sides.append(self._client)
            if self._server is not None:
                sides.append(self._server)
            readable, _, _ = select.select(sides, [], [])
            if self._wake_reader in readable:
                return
            if self._client in readable:
                data = self._client.recv(65536)
                if not data:
                    if not self.is_blackholed:
                        return
                    is_client_connected = False  # the server is not told
                elif not self.is_blackholed:
                    self._from_client += data
                    self._forward_messages()
            if self._server is not None and self._server in readable:
                data = self._server.recv(65536)
                if not data:
                    if not self.is_blackholed:
                        return
                    _close(self._server)
                    self._server = None
                elif not self.is_blackholed:
                    self._forward_reply(data)
            if self.is_closed:
                return

    # ---- from the client, message by message

    def _forward_messages(self) -> None:
        while not self.is_closed and not self.is_blackholed:
            header = 5 if self._is_started else 4
            if len(self._from_client) < header:
                return
            (length,) = struct.unpack_from("!i", self._from_client, header - 4)
            end = length + header - 4
            if len(self._from_client) < end:
                return
            message, self._from_client = self._from_client[:end], self._from_client[end:]
            if self._is_started:
                self._see_statement(message)
                if message[:1] in b"QSH":  # Query, Sync or Flush: the client waits for the server
                    self._proxy._record_trip(self._trip)
                    self._trip = []
            elif not self._begin(message):
                continue
            assert self._server is not None
            self._server.sendall(message)

    def _begin(self, message: bytes) -> bool:
        """Handle the startup message. Return whether to forward it."""
        (code,) = struct.unpack_from("!i", message, 4)
        if code in _NO_ENCRYPTION:
            self._client.sendall(b"N")
            return False
        self._is_started = code != _CANCEL
        words = [word.decode(errors="replace") for word in message[8:].split(b"\0")]
        if "application_name" in words[::2]:
            self.application_name = words[words[::2].index("application_name") * 2 + 1]
        self._server = self._proxy._connect()
        return True

    def _see_statement(self, message: bytes) -> None:
        kind, body = message[:1], message[5:]
        if kind == b"Q":
            statement = body.strip(b"\0").decode(errors="replace")
        elif kind == b"P":
            name, statement, *_ = (part.decode(errors="replace") for part in body.split(b"\0", 2))
            self._prepared[name] = statement
            return
        elif kind == b"B":
            _, name, *_ = body.split(b"\0", 2)
            statement = self._prepared.get(name.decode(), "")
        else:
            return
        self._proxy._record(self.application_name, statement)
        self._trip.append(statement)
        words = statement.strip().upper()
        if words.startswith("BEGIN"):
            self._is_in_transaction = True
        if words.startswith("COMMIT"):
            self._is_in_transaction = False
            self._is_committing = self._trap is not None
        elif words.startswith("ROLLBACK"):
            self._is_in_transaction = False
            if self._trap is not None:
                self._proxy._restore_trap(self._trap)
                self._trap = None
        elif self._trap is None:
            self._trap = self._proxy._take_trap(statement)
            if not self._is_in_transaction:  # autocommit
                self._is_committing = self._trap is not None

    # ---- from the server

    def _forward_reply(self, data: bytes) -> None:
        if not self._is_committing:
            self._client.sendall(data)
            return
        self._reply += data
        if self._reply[-6:-1] != b"Z\0\0\0\5":  # no ReadyForQuery yet
            return
        reply, self._reply = self._reply, b""
        self._is_committing = False
        trap, self._trap = self._trap, None
        assert trap is not None
        if _is_failed_commit(reply):
            self._proxy._restore_trap(trap)
            self._client.sendall(reply)
            return
        if trap.silently:
            self.is_blackholed = True
        else:
            self.is_closed = True
        trap._happened.set()


def _is_failed_commit(reply: bytes) -> bool:
    """Whether the server's messages contain an error or a ROLLBACK."""
    start = 0
    while start < len(reply):
        (length,) = struct.unpack_from("!i", reply, start + 1)
        if reply[start : start + 1] == b"E" or reply[start : start + 13] == b"C\0\0\0\rROLLBACK":
            return True
        start += 1 + length
    return False


def _close(side: socket.socket) -> None:
    with suppress(OSError):
        if side.family != socket.AF_UNIX:
            side.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    side.close()
