"""Tasks that insert an entry, and in their first attempt pause before they commit. A retry needs that row's lock."""

import time
from pathlib import Path

from asgiref.sync import sync_to_async
from celery import Celery
from django.db import OperationalError, connections, transaction

from django_pgqueue import task

app = Celery(broker="pgqueue://")


def book(name, pause, using="default"):
    """With the *pause* "query", wait for the advisory lock 1. With "idle", wait for the file "go"."""
    with transaction.atomic(using=using), connections[using].cursor() as cursor:
        cursor.execute("INSERT INTO entry VALUES (%s)", [name])
        started = Path("started", name)
        if pause and not started.exists():
            started.touch()
            if pause == "query":
                cursor.execute("SELECT pg_advisory_xact_lock_shared(1)")
            else:
                wait_for_go()
        cursor.execute("SELECT 1")


def wait_for_go():
    while not Path("go").exists():
        time.sleep(0.2)


@task
def plain(name, pause="", using="default"):
    book(name, pause, using)


@task(atomic=True)
def atomic(name, pause=""):
    book(name, pause)


@task(atomic=True, order_key="all")
def ordered(name):
    book(name, "")


@task
async def asynchronous(name, pause):
    await sync_to_async(book)(name, pause)


@app.task(acks_late=True, reject_on_worker_lost=True, autoretry_for=[OperationalError], default_retry_delay=15)
def celery(name, pause):
    book(name, pause)


@task
def export():
    """Stop reading, so that the server can't send."""
    rows = "SELECT repeat('x', 1000) FROM generate_series(1, 100000)"
    with connections["default"].cursor() as cursor, cursor.copy(f"COPY ({rows}) TO STDOUT") as copy:
        copy.read()
        Path("started", "export").touch()
        wait_for_go()
        return 1 + sum(1 for _ in copy)


@task
def load():
    """The server stops reading while it waits for the entry "0"."""
    with connections["default"].cursor() as cursor, cursor.copy("COPY entry FROM STDIN") as copy:
        Path("started", "load").touch()
        for number in range(50_000):
            copy.write_row([str(number) + " " * 1_000 * bool(number)])
