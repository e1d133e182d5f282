"""
Code shared by the Python drivers, which accept these commands:

    install                         create the tables
    single COUNT                    enqueue one job per transaction
    request COUNT                   like single, each in a Django request
    bulk COUNT                      enqueue as fast as the system can
    paced COUNT PER_SECOND FIRST    like single, at a steady rate, numbered from FIRST; record each commit
    timed FIRST SECONDS...          like paced, with one job at each of these times (synchronous systems only)
    mailing COUNT QUICK SECONDS...  QUICK jobs at 50 per second, COUNT in bulk, and an urgent one at each of these times
    worker                          run jobs until SIGTERM

A driver prints one line of JSON with the wall-clock and CPU seconds that enqueueing took.
"""

import asyncio
import json
import os
import resource
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from ..record import record

URL = os.environ.get("BENCH_URL", "")
OPTIONS: dict[str, Any] = json.loads(os.environ.get("BENCH_OPTIONS", "{}"))


def print_result(**values: Any) -> None:
    print(json.dumps(values))


class Timer:
    """Measures this process's wall-clock and CPU time from creation until `print_result`."""

    def __init__(self) -> None:
        self._began, self._cpu = time.monotonic(), _cpu()

    def print_result(self) -> None:
        print_result(seconds=time.monotonic() - self._began, cpu_seconds=_cpu() - self._cpu)


def _cpu() -> float:
    """Return the CPU time of this process and of its children that have ended."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(used.ru_utime + used.ru_stime for used in usages)


def enqueue(
    arguments: list[str],
    single: Callable[[int], Any],
    bulk: Callable[[range], Any],
    urgent: Callable[[int], Any] | None = None,
) -> None:
    """Run the enqueue command *arguments* on a synchronous system."""
    match arguments:
        case ["single", count]:
            timer = Timer()
            for number in range(int(count)):
                single(number)
            timer.print_result()
        case ["request", count]:
            from django.db import close_old_connections

            timer = Timer()
            for number in range(int(count)):
                single(number)
                close_old_connections()  # as at the end of a request
            timer.print_result()
        case ["bulk", count]:
            timer = Timer()
            bulk(range(int(count)))
            timer.print_result()
        case ["paced", count, per_second, first]:
            _enqueue_at((index / float(per_second) for index in range(int(count))), int(first), single)
        case ["timed", first, *times]:
            _enqueue_at(map(float, times), int(first), single)
        case ["mailing", count, quick, *times] if urgent:
            _enqueue_at((index / 50 for index in range(int(quick))), int(count), single)
            bulk(range(int(count)))
            _enqueue_at(map(float, times), int(count) + int(quick), urgent)
        case _:
            raise SystemExit(f"Unknown command: {arguments}")


def _enqueue_at(times: Iterable[float], first: int, single: Callable[[int], Any]) -> None:
    timer = Timer()
    began = time.monotonic()
    for number, seconds in enumerate(times, first):
        time.sleep(max(began + seconds - time.monotonic(), 0))
        single(number)
        record(number)
    timer.print_result()


async def enqueue_async(
    arguments: list[str], single: Callable[[int], Awaitable[Any]], bulk: Callable[[range], Awaitable[Any]]
) -> None:
    """Run the enqueue command *arguments* on an asynchronous system."""
    match arguments:
        case ["single", count]:
            timer = Timer()
            for number in range(int(count)):
                await single(number)
            timer.print_result()
        case ["bulk", count]:
            timer = Timer()
            await bulk(range(int(count)))
            timer.print_result()
        case ["paced", count, per_second, first]:
            timer = Timer()
            began = time.monotonic()
            for index in range(int(count)):
                await asyncio.sleep(max(began + index / float(per_second) - time.monotonic(), 0))
                await single(int(first) + index)
                record(int(first) + index)
            timer.print_result()
        case _:
            raise SystemExit(f"Unknown command: {arguments}")


def slices(numbers: range, size: int = 1_000) -> list[range]:
    return [numbers[start : start + size] for start in range(0, len(numbers), size)]
