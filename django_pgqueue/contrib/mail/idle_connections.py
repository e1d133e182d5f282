"""Keep SMTP connections open between jobs, so that each message needn't connect, negotiate TLS and log in."""

import smtplib
import threading
import time
from collections import defaultdict
from contextlib import closing, suppress
from typing import Any

IDLE_SECONDS = 2.0  # An unused connection is closed after one to two times this long.
# Backends that agree in these attributes can use each other's connections.
ACCOUNT = ("__class__", "host", "port", "username", "password", "use_tls", "use_ssl", "ssl_keyfile", "ssl_certfile")


class IdleConnections:
    """
    The open connections of one account, each of which is closed unless another job takes it soon.

    They share one timer, because starting a thread for each message would delay the next. Whoever removes a connection
    from the dictionary owns it, so there is no lock that an interrupted job could leave held.
    """

    def __init__(self) -> None:
        self._kept_at: dict[smtplib.SMTP, float] = {}  # monotonic
        self._timer: threading.Timer | None = None

    def take(self) -> smtplib.SMTP | None:
        try:
            connection, _ = self._kept_at.popitem()
        except KeyError:
            return None
        return connection

    def keep(self, connection: smtplib.SMTP) -> None:
        self._kept_at[connection] = time.monotonic()
        self._ensure_timer()

    def _ensure_timer(self) -> None:
        if (running := self._timer) and running.is_alive():
            return
        timer = self._timer = threading.Timer(IDLE_SECONDS, self._close_unused)
        timer.name, timer.daemon = "pgqueue-smtp-idle", True
        with suppress(RuntimeError):  # No thread is free, but the message has been sent.
            timer.start()

    def _close_unused(self) -> None:
        self._timer = None  # A connection that is kept from now on needs another.
        for connection, kept_at in self._kept_at.copy().items():
            if time.monotonic() - kept_at >= IDLE_SECONDS and self._kept_at.pop(connection, None) is not None:
                with suppress(OSError), closing(connection):
                    connection.quit()
        if self._kept_at:
            self._ensure_timer()


_by_account: defaultdict[tuple, IdleConnections] = defaultdict(IdleConnections)


def of_account(backend: Any) -> IdleConnections:
    return _by_account[tuple(getattr(backend, name) for name in ACCOUNT)]
