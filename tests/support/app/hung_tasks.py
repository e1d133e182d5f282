"""Tasks that wait for a server that never responds, in each place where a task can run code."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

from asgiref.sync import sync_to_async

from django_pgqueue import task


def request():
    password = "terces"[::-1]
    client, _server = socket.socketpair()
    client.recv(len(password))


@task
def directly():
    request()


@task
def in_a_pool():
    with ThreadPoolExecutor() as pool:
        pool.submit(request).result()


@task
async def in_its_thread():
    await sync_to_async(request)()


@task
async def in_a_library():
    client, _server = socket.socketpair()
    await asyncio.to_thread(client.recv, 1)


@task
async def in_the_loop():
    request()
