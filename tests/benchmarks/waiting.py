"""
waiting: 10,000 coroutines at once in one process, each of which waits five seconds for a local HTTP server.

- `default`: Django's default settings.
- `production`: with both shipped middleware, OpenTelemetry's SDK, captured logs and INFO logging.
- `plain-loop`: the same coroutines without a queue.

Each slot runs three jobs, so 2,000 jobs per second is the upper bound. The measurements are those of `io`.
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


def cases(options: Options) -> list[Case]:
    slots = SLOTS // (QUICK if options.quick else 1)
    jobs, ours = options.jobs or slots * ROUNDS, options.ours[0]
    worker = {**io.DEFAULTS, "flags": ["--concurrency", str(slots), "--max-connections", "16"]}
    found = [
        Case(LOOP, "default", partial(_run, ours, io.DEFAULTS, jobs, ("http-loop", jobs, slots))),
        Case(ours.name, "default", partial(_run, ours, worker, jobs)),
        Case(ours.name, "production", partial(_run, ours, {**worker, "production": True}, jobs)),
    ]
    return [case for case in found if options.wants(case.variant)]


def _run(system: System, settings: dict, jobs: int, loop: tuple = ()) -> Measurements:
    _, highest = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(highest, 2 * SLOTS), highest))
    with _server(system) as ports:
        stage = Stage(system, Variant(1, {**settings, "ports": ports}, "http"))
        return io.measure(stage, jobs, loop, lambda: jobs)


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
        asyncio.get_running_loop().call_later(float(sys.argv[1]), self._respond)

    def _respond(self) -> None:
        self._transport.write(b"HTTP/1.0 200 OK\r\n\r\nok")
        self._transport.close()


async def _serve(ports: Iterable[int]) -> None:
    for port in ports:
        await asyncio.get_running_loop().create_server(_SlowResponse, "127.0.0.1", port, backlog=SLOTS)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(map(int, sys.argv[2:])))
