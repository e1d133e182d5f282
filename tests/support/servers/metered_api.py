"""A local HTTP server that limits requests and tokens, as the APIs of language models do."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


class Call(NamedTuple):
    at: float
    customer: int
    cost: int


class MeteredAPI(ThreadingHTTPServer):
    """Answers ``GET /customer/cost`` with 429 if that would exceed *requests* or *tokens* in the last *seconds*."""

    request_queue_size = 128

    def __init__(self, requests: int, tokens: int, seconds: float) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.accepted: list[Call] = []
        self.refused: list[Call] = []
        self._limits = requests, tokens, seconds
        self._lock = threading.Lock()

    def admit(self, customer: int, cost: int) -> bool:
        requests, tokens, seconds = self._limits
        with self._lock:
            call = Call(time.monotonic(), customer, cost)
            costs = [each.cost for each in self.accepted[-requests:] if each.at > call.at - seconds]
            is_allowed = len(costs) < requests and sum(costs) + cost <= tokens
            (self.accepted if is_allowed else self.refused).append(call)
        return is_allowed


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        is_allowed = self.server.admit(*map(int, self.path.strip("/").split("/")))
        with suppress(OSError):  # the worker was killed
            self.send_response(200 if is_allowed else 429)
            self.send_header("Retry-After", "1")
            self.send_header("Content-Length", "0")
            self.end_headers()

    def log_message(self, *arguments):
        pass


@contextmanager
def metered_api(requests: int, tokens: int, seconds: float) -> Iterator[MeteredAPI]:
    with MeteredAPI(requests, tokens, seconds) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.02])
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
