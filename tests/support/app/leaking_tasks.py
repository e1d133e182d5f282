"""Tasks that leave their process in a worse state, and ordinary ones that run after them."""

import asyncio
import logging
import os
import resource
import socket
import sys
import threading
from contextlib import ExitStack, suppress

from asgiref.sync import sync_to_async

from django_pgqueue import task

from .models import Mark


def _limit_descriptors(count):
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def _open_until_it_fails(keep):
    _limit_descriptors(200)
    while True:
        keep(os.open(os.devnull, os.O_RDONLY))


@task
def leak_descriptors():
    with suppress(OSError):
        _open_until_it_fails(int)
    _limit_descriptors(16)  # A real leak would go on, and also take the few that the child's startup still closes.


@task(max_attempts=1)
def leak_descriptors_and_fail():
    _open_until_it_fails(int)


@task(max_attempts=1)
def need_too_many_descriptors():
    with ExitStack() as opened:
        _open_until_it_fails(lambda descriptor: opened.callback(os.close, descriptor))


@task(max_attempts=1)
def keep_too_many_files_in_a_variable():
    files = []
    files.append(files)  # a reference cycle
    _open_until_it_fails(lambda descriptor: files.append(os.fdopen(descriptor)))


@task
def leak_threads():
    """No stack of this size can be allocated, which is what happens when the others have used up the memory."""
    threading.stack_size(2**60)


@task(max_attempts=1)
def use(what):
    if what == "a login":
        Mark.objects.count()
    elif what == "a socket":
        socket.socket().close()
    elif what == "a thread":
        threading.Thread().start()


@task(max_attempts=1)
async def use_the_event_loop():
    await asyncio.to_thread(int)


@task
def switch_to_python_tasks():
    """This is the part of ``nest_asyncio.apply()`` that breaks ``asyncio.current_task()``."""
    asyncio.Task = asyncio.tasks.Task = asyncio.tasks._PyTask
    asyncio.Future = asyncio.futures.Future = asyncio.futures._PyFuture


@task(max_attempts=1, timeout=60)
async def sleep_and_mark(seconds):
    try:
        await asyncio.sleep(seconds)
    finally:
        await sync_to_async(Mark.objects.create)(note="cleaned up")


@task
def read_argv():
    return sys.argv[1]


@task
def configure_root_logger(format):
    if format:
        logging.basicConfig(format=format)
    logging.warning("a casual line")
