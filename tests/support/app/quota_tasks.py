"""Tasks that acquire quotas. *quota* holds the arguments of `Quota`."""

import asyncio
import time
from contextlib import suppress
from urllib.error import HTTPError
from urllib.request import urlopen

from asgiref.sync import sync_to_async

from django_pgqueue import Quota, Snooze, aonce, once, task

from .models import Mark


@task(max_attempts=1)
def acquire(quota, times=1):
    for _ in range(times):
        Quota(**quota).acquire()


@task(max_attempts=1)
async def aacquire(quota, times=1):
    for _ in range(times):
        await Quota(**quota).aacquire()


@task(max_attempts=1)
async def acquire_in_thread(quota):
    await sync_to_async(Quota(**quota).acquire)()


@task(max_attempts=1)
async def acquire_in_group(quota, times=1):
    async with asyncio.TaskGroup() as group:
        for _ in range(times):
            group.create_task(Quota(**quota).aacquire())


@task(max_attempts=1, takes_context=True)
def acquire_with_context(context, quota):
    Quota(**quota).acquire()


@task(max_attempts=1, atomic=True)
def acquire_atomically(quota, fails=False):
    Mark.objects.create(note="atomic")
    Quota(**quota).acquire()
    if fails:
        raise ValueError("The transaction is rolled back.")


@task(max_attempts=1)
def acquire_once(quota):
    once("effect", Quota(**quota).acquire)


@task(max_attempts=1)
async def aacquire_once(quota):
    await aonce("effect", Quota(**quota).aacquire)


@task(max_attempts=1)
def acquire_and_hang(quota):
    Quota(**quota).acquire()
    while True:
        time.sleep(0.01)


@task(atomic=True)
def pause_atomically(quota, seconds):
    Quota(**quota).acquire()
    Quota(**quota).pause(seconds)
    raise Snooze(0)


class AcquiringMiddleware:
    def __call__(self, context, run):
        Quota("middleware", "1/s").acquire()
        return run()


# The guide's recipe, for the trial.


def request(url, customer, cost):
    """Return ``Retry-After`` if the request is refused."""
    try:
        urlopen(f"{url}/{customer}/{cost}", timeout=30).close()
    except HTTPError as refusal:
        with refusal:
            return refusal.headers["Retry-After"]
    return None


def call_api(url, customer, cost, requests, tokens):
    Quota(**requests).acquire()
    Quota(**tokens).acquire(cost)
    if retry_after := request(url, customer, cost):
        Quota(**requests).pause(retry_after)
        Quota(**tokens).pause(retry_after)
        raise Snooze(0)


@task(max_running=3, limit_key="customer:{customer}")
def call(url, customer, cost, requests, tokens):
    call_api(url, customer, cost, requests, tokens)


@task(max_running=3, limit_key="customer:{customer}", atomic=True)
def call_atomically(url, customer, cost, requests, tokens):
    Mark.objects.create(note="call")
    call_api(url, customer, cost, requests, tokens)


@task(max_running=3, limit_key="customer:{customer}")
async def acall(url, customer, cost, requests, tokens):
    await Quota(**requests).aacquire()
    await Quota(**tokens).aacquire(cost)
    if retry_after := await asyncio.to_thread(request, url, customer, cost):
        await Quota(**requests).apause(retry_after)
        await Quota(**tokens).apause(retry_after)
        raise Snooze(0)


@task
async def acall_unlimited(url, quota):
    await Quota(**quota).aacquire()
    if retry_after := await asyncio.to_thread(request, url, 0, 1):
        await Quota(**quota).apause(retry_after)
        raise Snooze(0)


@task(max_attempts=1)
def call_in_loop(url, quota, customers):
    for customer in customers:
        with suppress(Exception):
            Quota(**quota).acquire()
            request(url, customer, 1)


@task(max_attempts=1)
async def call_concurrently(url, quota, customers, return_exceptions):
    async def send(customer):
        await Quota(**quota).aacquire()
        await asyncio.to_thread(request, url, customer, 1)

    await asyncio.gather(*map(send, customers), return_exceptions=return_exceptions)
