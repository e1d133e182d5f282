"""How long an SMTP connection waits for the server's replies, and how that wait can be interrupted."""

import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedReader, RawIOBase
from typing import Any

from django_pgqueue import sources

CONFIRMATION_SECONDS = 600  # RFC 5321, 4.5.3.2.6. By then the server has the message, so a retry would repeat it.
STEP_SECONDS = 0.2


def read_in_steps(connection: Any, default_seconds: float) -> None:
    """
    Let *connection* wait for each reply in steps, for up to *default_seconds* if it has no timeout.

    A thread can't be interrupted in a read, so a job's timeout would otherwise end the whole process.
    """
    sock = getattr(connection, "sock", None)  # Another backend's open() may use any kind of connection.
    if not isinstance(sock, socket.socket) or isinstance(getattr(connection.file, "raw", None), _SteppingReader):
        return
    if sock.gettimeout() is None:
        sock.settimeout(default_seconds)
    previous, connection.file = connection.file, BufferedReader(_SteppingReader(sock))
    if previous is not None:
        previous.close()


class _SteppingReader(RawIOBase):
    def __init__(self, sock: Any) -> None:
        self._sock = sock

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        deadline = time.monotonic() + self._sock.gettimeout()
        while not self._wait_for_input():
            if time.monotonic() >= deadline:
                raise TimeoutError("timed out")
        return self._sock.recv_into(buffer)

    def _wait_for_input(self) -> bool:
        is_decrypted = isinstance(self._sock, ssl.SSLSocket) and self._sock.pending() > 0  # It has left the socket.
        return is_decrypted or bool(sources.wait_until_ready([self._sock.fileno()], STEP_SECONDS))


def acknowledge_at_once(connection: Any) -> None:
    """
    Don't delay the acknowledgements of the next replies, where the system allows that choice.

    A server without TCP_NODELAY sends its second reply only when the first is acknowledged, which takes Linux 40 ms if
    we send nothing. The option doesn't last, so each group of commands needs it.
    """
    if (option := getattr(socket, "TCP_QUICKACK", None)) is not None:
        with suppress(OSError):  # A backend may connect through a Unix socket.
            connection.sock.setsockopt(socket.IPPROTO_TCP, option, 1)


@contextmanager
def awaiting_confirmation(connection: Any) -> Iterator[None]:
    """Raise the timeout of *connection* to at least CONFIRMATION_SECONDS for the block."""
    usual = connection.sock.gettimeout()
    connection.sock.settimeout(max(usual, CONFIRMATION_SECONDS))
    try:
        yield
    finally:
        if connection.sock is not None:  # smtplib closes it after some errors.
            connection.sock.settimeout(usual)
