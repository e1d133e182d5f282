"""Probe a worker's health port."""

import secrets
import socket
from contextlib import closing, suppress
from http.client import HTTPConnection


def free_port():
    """Return a port below the range from which the system assigns them, so that no client takes it meanwhile."""
    while True:
        port = 10_000 + secrets.randbelow(20_000)
        with suppress(OSError), socket.create_server(("", port)):
            return port


def probe(port, path="/", method="GET", host="127.0.0.1"):
    """Return the status, or ``None`` if nothing answers."""
    with closing(HTTPConnection(host, port, timeout=60)) as connection:
        try:
            connection.request(method, path)
            with connection.getresponse() as response:
                return response.status
        except ConnectionError:
            return None
