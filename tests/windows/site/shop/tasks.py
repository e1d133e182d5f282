import asyncio
import os
import socket
import sys
import time

from asgiref.sync import sync_to_async
from celery import Celery
from django.db import connection

from django_pgqueue import task

from .models import VERSION

app = Celery("shop", broker="pgqueue://")


def mark(note):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO mark (note) VALUES (%s)", [note])


def marks():
    with connection.cursor() as cursor:
        cursor.execute("SELECT note FROM mark ORDER BY id")
        return [note for (note,) in cursor]


@task
def plain(note):
    mark(note)
    return note


@task
async def coroutine(note):
    await asyncio.sleep(0)
    await sync_to_async(mark)(note)


@task(atomic=True, takes_context=True)
def atomic_with_retry(context, note):
    mark(note)
    if context.attempt == 1:
        raise ValueError(note)


@app.task
def from_celery(note):
    mark(note)


@task(max_attempts=1)
def fail(note):
    raise ValueError(note)


@task
def describe():
    print("Łódź")
    return [sys.prefix, VERSION]


@task(max_running=1)
def limited():
    mark("start")
    time.sleep(0.05)
    mark("end")


@task(takes_context=True)
def crash_once(context):
    if context.attempt == 1:
        os._exit(7)


@task
def wait_for(note):
    try:
        mark("waiting")
        while note not in marks():
            time.sleep(0.02)
    finally:
        mark("cleaned")


@task
def slow_query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(600)")


@task
async def slow_coroutine():
    await asyncio.sleep(600)


@task
async def mark_and_sleep(note):
    await sync_to_async(mark)(note)
    await asyncio.sleep(600)


@task
def hang():
    client, _server = socket.socketpair()
    client.recv(1)
