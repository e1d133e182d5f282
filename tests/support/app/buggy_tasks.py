"""Tasks with the mistakes of a first week. Tests find the lines by their comments."""

import asyncio
import json
import time

from django_pgqueue import Retry, Snooze, task

from .tasks import django_task


def parse(text):
    return json.loads(text)  # the bug


@task
def parse_feed():
    parse("")


@task
async def parse_feeds():
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(parse, ""))


@task(max_attempts=1)  # the definition
def log_in(user, password):
    greeting = user.upper()
    raise PermissionError(f"{greeting.lower()} may not use {password}")


@django_task
def hang():
    while True:
        time.sleep(0.01)


@task
async def hang_async():
    await asyncio.Event().wait()  # the wait


@task(backoff=lambda error, result: error.args[0])
def wait_until_reset(how, unix_time):
    """Pass on a header such as X-RateLimit-Reset as if it were a delay."""
    raise {"Snooze": Snooze, "Retry": Retry, "backoff": OSError}[how](unix_time)
