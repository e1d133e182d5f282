"""
Correct, idempotent imports with ordinary error handling, in each place where a task can run code.

An import stores one value for each item, or "invalid" if the item's query or program fails. An item that *stalls* waits
indefinitely on its first try, so that an interruption finds it there. Events go to files, which no rollback undoes.
"""

import asyncio
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import NamedTuple

import anyio
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, transaction

from django_pgqueue import aonce, once, task
from django_pgqueue.exceptions import Hold

from .models import Mark
from .untidy_tasks import query

shared_pool = ThreadPoolExecutor(32)


class Item(NamedTuple):
    path: str
    kind: str
    is_valid: bool
    seconds: float
    effect: str  # "", or what once() does about an unknown outcome
    stalls: bool

    def log(self, event):
        with Path(self.path).open("a") as file:
            file.write(f"{event}\n")

    def events(self):
        return Path(self.path).read_text().split() if Path(self.path).exists() else []

    def duration(self):
        if not self.stalls:
            return self.seconds
        if "stalled" in self.events():
            self.log("resumed")
            return self.seconds
        if "unlimited" in self.events():  # Nothing would interrupt it.
            return self.seconds
        self.log("stalled")
        return 600

    def script(self):
        return f"seq 3; sleep {self.duration()}; seq 4; exit {int(not self.is_valid)}"

    def stored(self):
        return list(Mark.objects.filter(made_by=self.path).values_list("note", flat=True))

    def store(self, value):
        Mark.objects.create(made_by=self.path, note=value)

    def clean_up(self, event):
        query("SELECT pg_sleep(0.01)")
        self.log(event)


# ---- ways to compute a value


def select(item):
    with transaction.atomic():
        return query("SELECT 7 / count(*) FILTER (WHERE %s) FROM pg_sleep(%s)", [item.is_valid, item.duration()])[0]


def run_checked(item):
    return len(subprocess.check_output(item.script(), shell=True))


def run_unchecked(item):
    return len(subprocess.run(item.script(), shell=True, capture_output=True, timeout=900).stdout)


def stream(item):
    """Nothing between the end of the pipe and the return lets Python deliver an exception."""
    program, count = subprocess.Popen(item.script(), shell=True, stdout=subprocess.PIPE), 0
    for _line in program.stdout:
        count += 1
    return count


def system(item):
    return os.system(f"exec >/dev/null; {item.script()}")


KINDS = {each.__name__: each for each in (select, run_checked, run_unchecked, stream, system)}


# ---- importing one item


def charge(item):
    item.log("charged")
    return KINDS[item.kind](item)


def compute(item):
    if item.effect:
        return once(item.path, charge, item, unknown=item.effect)
    return KINDS[item.kind](item)


def load(item):
    if item.stored():
        return
    try:
        item.store(compute(item))
    except Hold:
        raise
    except Exception:
        item.store("invalid")
    finally:
        item.clean_up("cleaned")


async def acharge(item):
    item.log("charged")
    await asyncio.sleep(item.duration())
    item.log("returned")
    return 7


async def aload(item, in_thread):
    """Like `load`, but a coroutine handles the errors and cleans up, in several calls."""
    if await in_thread(item.stored):
        return
    try:
        if item.effect:
            value = await aonce(item.path, acharge, item, unknown=item.effect)
        else:
            value = await in_thread(partial(compute, item))
        await in_thread(partial(item.store, value))
    except Hold:
        raise
    except Exception:
        await in_thread(partial(item.store, "invalid"))
    finally:
        await in_thread(partial(item.clean_up, "cleaning"))
        await in_thread(partial(item.clean_up, "cleaned"))


# ---- places


def closing(function):
    try:
        return function()
    finally:
        connection.close()


def for_another_thread(item):
    """Only once() needs the job's context."""
    call = partial(closing, partial(load, item))
    return partial(copy_context().run, call) if item.effect else call


def directly(items):
    for item in items:
        load(item)


def in_own_pool(items):
    with ThreadPoolExecutor(len(items)) as pool:
        list(pool.map(lambda call: call(), map(for_another_thread, items)))


def in_shared_pool(items):
    for item in items:
        for future in as_completed([shared_pool.submit(for_another_thread(item))]):
            future.result()


def in_threads(items):
    for item in items:
        thread = threading.Thread(target=for_another_thread(item))
        thread.start()
        thread.join()
        load(item)  # A thread can't pass on a Hold.


ROUTES = {
    "sync_to_async": lambda function: sync_to_async(function)(),
    "to_thread": lambda function: asyncio.to_thread(closing, function),
    "not sensitive": lambda function: sync_to_async(closing, thread_sensitive=False)(function),
    "anyio": lambda function: anyio.to_thread.run_sync(closing, function),
}


async def in_turn(steps):
    for step in steps:
        await step()


async def gathered(steps):
    await asyncio.gather(*(step() for step in steps))


async def gathered_with_errors(steps):
    for result in await asyncio.gather(*(step() for step in steps), return_exceptions=True):
        if isinstance(result, Hold):
            raise result


async def in_a_group(steps):
    async with asyncio.TaskGroup() as group:
        for step in steps:
            group.create_task(step())


MANNERS = {each.__name__: each for each in (in_turn, gathered, gathered_with_errors, in_a_group)}


async def load_all(items, manner, route, handles_errors):
    async def step(item):
        if handles_errors:
            await aload(item, ROUTES[route])
        else:
            await ROUTES[route](partial(load, item))

    await MANNERS[manner]([partial(step, item) for item in items])


PLACES = {each.__name__: each for each in (directly, in_own_pool, in_shared_pool, in_threads)}
LOOPS = {
    "async_to_sync": lambda *plan: async_to_sync(load_all)(*plan),
    "asyncio.run": lambda *plan: asyncio.run(load_all(*plan)),
}


# ---- tasks


def summary(items):
    return [item.stored() for item in items]


def run(rows, place, *plan):
    items = [Item(*row) for row in rows]
    (PLACES | LOOPS)[place](items, *plan)
    return summary(items)


async def arun(rows, *plan):
    items = [Item(*row) for row in rows]
    await load_all(items, *plan)
    return await sync_to_async(summary)(items)


@task(max_attempts=100)
def plain(*plan):
    return run(*plan)


@task(max_attempts=100, atomic=True)
def atomic(*plan):
    return run(*plan)


@task(max_attempts=100)
async def coroutine(*plan):
    return await arun(*plan)


@task(max_attempts=100, share_threads=True)
async def sharing(*plan):
    return await arun(*plan)
