"""The bodies of the tasks that several systems and the plain loops share."""

import asyncio
import logging
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path

from django.conf import settings
from django.core.management import call_command
from django.db import connection

from ..record import record
from .models import Counter

ROWS = 1_000
WAIT_SECONDS = 1
SLEEP_SECONDS = 0.02
NEWSLETTER_SECONDS = 0.1


def install() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)
    Counter.objects.bulk_create(Counter() for _ in range(ROWS))


def read_and_save(number: int) -> None:
    record(number)
    counter = Counter.objects.get(pk=number % ROWS + 1)
    counter.count += 1
    counter.save(update_fields=["count"])


def read_and_sleep(number: int) -> None:
    """Sleep briefly, or for as long as the benchmark holds this job. Record its end as ``~number``."""
    record(number)
    Counter.objects.get(pk=number % ROWS + 1)
    time.sleep(settings.OPTIONS.get("sleep_seconds", SLEEP_SECONDS))
    hold(f"hold-{number}")
    record(~number)


def send_mail(number: int) -> None:
    """Make a query. The jobs with the first numbers are newsletters, which also take NEWSLETTER_SECONDS on average."""
    record(number)
    Counter.objects.get(pk=number % ROWS + 1)
    if number < settings.OPTIONS["newsletters"]:
        time.sleep(NEWSLETTER_SECONDS * (0.7 + number % 7 / 10))


async def read_and_save_async(number: int) -> None:
    record(number)
    counter = await Counter.objects.aget(pk=number % ROWS + 1)
    counter.count += 1
    await counter.asave(update_fields=["count"])


async def read_wait_save(number: int) -> None:
    with recorded_at_end(number):
        counter = await Counter.objects.aget(pk=number + 1)
        await asyncio.sleep(WAIT_SECONDS)
        counter.count += 1
        await counter.asave(update_fields=["count"])


async def request(number: int) -> None:
    with recorded_at_end(number):
        ports = settings.OPTIONS["ports"]
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[number % len(ports)])
        with closing(writer):
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            response = await reader.read()
        logging.getLogger("project").info("Job %d got %d bytes.", number, len(response))
        assert response.startswith(b"HTTP/1.0 200")


async def download(number: int) -> None:
    client, ports = _client(), settings.OPTIONS["ports"]
    url = f"http://127.0.0.1:{ports[number % len(ports)]}/status/{200 if number % 10 else 503}"
    with recorded_at_end(number):
        async with client.get(url) as response:
            document = await response.read()
        logging.getLogger("project").info("Job %d got %d bytes.", number, len(document))
        response.raise_for_status()


async def download_in_a_span(number: int) -> None:
    """What a worker adds to `download`, for the plain loop."""
    from opentelemetry import trace

    try:
        with trace.get_tracer("project").start_as_current_span("download"):
            await download(number)
    except Exception:
        logging.getLogger("project").exception("Job %d failed.", number)


@cache
def _client():
    import aiohttp

    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))


@contextmanager
def recorded_at_end(number: int) -> Iterator[None]:
    """Record the start of the block once it has ended, even if it fails."""
    began = time.monotonic_ns()
    try:
        yield
    finally:
        record(number, began)


def read_and_release(number: int) -> Counter:
    with closing(connection):
        return Counter.objects.get(pk=number + 1)


def save_and_release(counter: Counter) -> None:
    with closing(connection):
        counter.count += 1
        counter.save(update_fields=["count"])


def hold(name: str = "hold") -> None:
    """Wait until the benchmark removes the file *name*."""
    path = Path(os.environ["BENCH_RECORDS"]).parent / name
    while path.exists():
        time.sleep(0.2)


def use_libraries(number: int) -> None:
    from . import views

    record(number)
    hold()
    counter = Counter.objects.get(pk=number % ROWS + 1)
    counter.count = len(views.render_receipt(counter)) if number % 50 else views.count_largest_group()
    counter.save()
