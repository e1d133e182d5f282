"""Tasks for tests.chaos.graphs. *depends_on* repeats the ids of the job's dependencies, for the trial's own trigger."""

import asyncio
import random
import time

from django_pgqueue import Fail, task

from .models import Mark

OPTIONS = {"max_attempts": 1_000, "backoff": 0.05}


def _work():
    time.sleep(random.uniform(0, 0.005))
    if random.random() < 0.05:
        raise ValueError("random failure")


@task(**OPTIONS)
def plain(depends_on, key):
    _work()


@task(**OPTIONS)
async def in_the_loop(depends_on, key):
    await asyncio.sleep(0.001)


@task(atomic=True, **OPTIONS)
def atomic(depends_on, key):
    _work()


@task(order_key="{key}", **OPTIONS)
def in_order(depends_on, key):
    _work()


@task(max_running=2, limit_key="{key}", **OPTIONS)
def limited(depends_on, key):
    _work()


@task(**OPTIONS)
def broken(depends_on, key):
    if not Mark.objects.filter(note="fixed").exists():
        raise Fail("a dead letter")
