"""
waiting: 10,000 coroutines at once in one process, each of which waits five seconds for a local HTTP server.

- `default`: Django's default settings.
- `production`: with both shipped middleware, OpenTelemetry's SDK, captured logs and INFO logging.
- `plain-loop`: the same coroutines without a queue.
- `realistic`: as in `production`, but 1,000 at once with aiohttp. Responses take a second and have 100 kB, and a tenth
  are errors, which fail their jobs. Its plain loop has a span for each request and logs each error.

The upper bound is 2,000 jobs per second, or 1,000 for `realistic`. The measurements are those of `io`.
"""

import asyncio
import os
import resource
import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from . import io
from .bench import Case, Measurements, Options, Stage
from .orm import LOOP
from .processes import running
from .systems import System, Variant

SLOTS, ROUNDS, WAIT_SECONDS = 10_000, 3, 5
PORTS = 16  # With one, the kernel's search for a free local port would take most of the time.
QUICK = 10
REALISTIC_SLOTS, REALISTIC_ROUNDS, REALISTIC_SECONDS, REALISTIC_BYTES = 1_000, 10, 1, 100_000


def cases(options: Options) -> list[Case]:
    slots = SLOTS // (QUICK if options.quick else 1)
    jobs, ours = options.jobs or slots * ROUNDS, options.ours[0]
    worker = {**io.DEFAULTS, "flags": ["--concurrency", str(slots), "--max-connections", "16"]}
    found = [
        Case(LOOP, "default", partial(_run, ours, io.DEFAULTS, jobs, ("http-loop", jobs, slots))),
        Case(ours.name, "default", partial(_run, ours, worker, jobs)),
        Case(ours.name, "production", partial(_run, ours, {**worker, "production": True}, jobs)),
    ]
    jobs = options.jobs or REALISTIC_SLOTS * (ROUNDS if options.quick else REALISTIC_ROUNDS)
    realistic = {**io.DEFAULTS, "production": True, "flags": ["--concurrency", str(REALISTIC_SLOTS)]}
    loop = ("download-loop", jobs, REALISTIC_SLOTS)
    found.append(Case(LOOP, "realistic", partial(_run, ours, realistic, jobs, loop, "download")))
    found += [
        Case(each.name, "realistic", partial(_run, each, realistic, jobs, (), "download")) for each in options.ours
    ]
    return [case for case in found if options.wants(case.variant)]


def _run(system: System, settings: dict, jobs: int, loop: tuple = (), shape: str = "http") -> Measurements:
    _, highest = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(highest, 2 * SLOTS), highest))
    with _server(system) as ports:
        stage = Stage(system, Variant(1, {**settings, "ports": ports}, shape))
        return io.measure(
            stage, jobs, loop, lambda: jobs, failing=len(range(0, jobs, 10)) if shape == "download" else 0
        )


@contextmanager
def _server(system: System) -> Iterator[list[int]]:
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(PORTS)]
    command = [sys.executable, "-m", __name__, *map(str, [WAIT_SECONDS, *ports])]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with running([command], environment, system.databases.directory / "http.log"):
        yield ports


class _SlowResponse(asyncio.Protocol):
    def connection_made(self, transport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if data.startswith(b"GET /status/"):
            asyncio.get_running_loop().call_later(REALISTIC_SECONDS, self._send_document, data.split()[1][-3:])
        else:
            asyncio.get_running_loop().call_later(float(sys.argv[1]), self._respond)

    def _send_document(self, status: bytes) -> None:
        head = b"HTTP/1.1 %b Status\r\nContent-Length: %d\r\n\r\n" % (status, REALISTIC_BYTES)
        self._transport.write(head + bytes(REALISTIC_BYTES))

    def _respond(self) -> None:
        self._transport.write(b"HTTP/1.0 200 OK\r\n\r\nok")
        self._transport.close()


async def _serve(ports: Iterable[int]) -> None:
    for port in ports:
        await asyncio.get_running_loop().create_server(_SlowResponse, "127.0.0.1", port, backlog=SLOTS)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(map(int, sys.argv[2:])))
