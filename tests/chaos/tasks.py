"""The tasks of the chaos run. *token* identifies the enqueue that created a job."""

import asyncio
import ctypes
import time

from asgiref.sync import sync_to_async
from django.db import connection

from django_pgqueue import task

from . import dead_letters, effects, limits
from .kinds import LEASE_SECONDS, child_of

LONGER_THAN_A_LEASE = LEASE_SECONDS * 1.5
LONG_ENOUGH_TO_OVERLAP = 0.15


class ExpectedError(Exception):
    """Raised on purpose."""


@task(takes_context=True)
def quick(context, token):
    effects.record(context, "quick", token)


@task(takes_context=True)
def query(context, token):
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM chaos_effect WHERE token = %s", [token])
    effects.record(context, "query", token)


@task(takes_context=True)
async def in_the_loop(context, token):
    await asyncio.sleep(0.01)
    await effects.arecord(context, "in_the_loop", token)


@task(takes_context=True)
def flaky(context, token):
    if context.attempt <= 1 + len(token) % 3:
        raise ExpectedError(token)
    effects.record(context, "flaky", token)


@task(takes_context=True, atomic=True)
def handler(context, token):
    dead_letters.record_run(context)


@task(max_attempts=3, on_dead_letter=handler)
def hopeless(token):
    raise ExpectedError(token)


@task(max_attempts=1, on_dead_letter=handler, atomic=True)
def hopeless_and_requeued(token):
    raise ExpectedError(token)


@task(max_attempts=1, on_dead_letter=handler)
def hopeless_and_slow(token):
    time.sleep(LONGER_THAN_A_LEASE)
    raise ExpectedError(token)


@task(max_attempts=1, on_dead_letter=handler, timeout=1)
def always_overdue(token):
    while True:
        time.sleep(0.01)


@task(takes_context=True)
def slow(context, token):
    time.sleep(LONGER_THAN_A_LEASE)
    effects.record(context, "slow", token)


@task(takes_context=True)
async def slow_in_the_loop(context, token):
    await asyncio.sleep(LONGER_THAN_A_LEASE)
    await effects.arecord(context, "slow_in_the_loop", token)


@task(takes_context=True, timeout=2)
def overdue(context, token):
    while context.attempt == 1:
        time.sleep(0.01)
    effects.record(context, "overdue", token)


@task(takes_context=True, timeout=2)
def overdue_in_c(context, token):
    if context.attempt == 1:
        time.sleep(3_600)
    effects.record(context, "overdue_in_c", token)


@task(takes_context=True, timeout=2)
async def overdue_in_the_loop(context, token):
    if context.attempt == 1:
        await asyncio.sleep(3_600)
    await effects.arecord(context, "overdue_in_the_loop", token)


@task(takes_context=True)
def steady(context, token):
    time.sleep(0.5)
    effects.record(context, "steady", token)


@task(takes_context=True, timeout=2)
def overdue_in_sql(context, token):
    if context.attempt == 1:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_sleep(3600)")
    effects.record(context, "overdue_in_sql", token)


@task(max_attempts=2, on_dead_letter=handler)
def deadly(token):
    ctypes.string_at(0)  # Crashes this thread immediately; a signal from kill() could arrive after the task returns.


@task(takes_context=True, atomic=True)
def atomic(context, token):
    effects.record_in_transaction(context, token)


@task(takes_context=True, atomic=True)
def atomic_flaky(context, token):
    effects.record_in_transaction(context, token)
    if context.attempt == 1:
        raise ExpectedError(token)


@task(takes_context=True, atomic=True, max_running=2, cancel_on=ExpectedError)
def atomic_cancelled(context, token):
    effects.record_in_transaction(context, token)
    raise ExpectedError(token)


@task(takes_context=True, atomic=True)
def atomic_slow(context, token):
    effects.record_in_transaction(context, token)
    time.sleep(LONGER_THAN_A_LEASE)


@task(takes_context=True, atomic=True)
def atomic_parent(context, token):
    effects.record_in_transaction(context, token)
    quick.enqueue(child_of(token))


def _one_of_ten(token):
    return token[-1]


@task(takes_context=True, order_key=_one_of_ten)
def in_order(context, token):
    effects.record(context, "in_order", token)


@task(takes_context=True, order_key=_one_of_ten, atomic=True)
def atomic_in_order(context, token):
    effects.record_in_transaction(context, token)


@task(takes_context=True, max_running=3, limit_key="shared", priority=1)
def limited(context, token):
    if context.attempt == 1:
        raise ExpectedError(token)
    effects.record(context, "limited", token)


@task(takes_context=True, max_running=3, limit_key="shared", queue_name="elsewhere")
def limited_elsewhere(context, token):
    effects.record(context, "limited_elsewhere", token)


@task(takes_context=True, rate_limit="10/s")
def at_a_rate(context, token):
    effects.record(context, "at_a_rate", token)


@task(takes_context=True, max_running=limits.MAX_RUNNING)
def limited_from_sql(context, token):
    limits.record_call(context, "limited_from_sql", token)
    time.sleep(LONG_ENOUGH_TO_OVERLAP)
    effects.record(context, "limited_from_sql", token)


@task(takes_context=True, rate_limit=f"{limits.STARTS_PER_SECOND}/s")
def at_a_rate_from_sql(context, token):
    limits.record_call(context, "at_a_rate_from_sql", token)
    effects.record(context, "at_a_rate_from_sql", token)


@task(takes_context=True, atomic=True, max_running=limits.MAX_RUNNING)
def limited_handler(context, token):
    limits.record_call(context, "limited_handler", token)
    time.sleep(LONG_ENOUGH_TO_OVERLAP)
    dead_letters.record_run(context)


@task(takes_context=True, atomic=True, rate_limit=f"{limits.STARTS_PER_SECOND}/s")
def handler_at_a_rate(context, token):
    limits.record_call(context, "handler_at_a_rate", token)
    dead_letters.record_run(context)


@task(max_attempts=1, on_dead_letter=limited_handler)
def hopeless_with_limited_handler(token):
    raise ExpectedError(token)


@task(max_attempts=1, on_dead_letter=handler_at_a_rate)
def hopeless_with_handler_at_a_rate(token):
    raise ExpectedError(token)


@sync_to_async
def _query(sql, *values):
    with connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchone()[0]


@task(takes_context=True)
async def query_in_the_loop(context, token):
    await _query("SELECT set_config('chaos.token', %s, false)", token)
    await asyncio.sleep(0.01)
    if await _query("SHOW chaos.token") == token:  # Otherwise the missing effect fails the run.
        await effects.arecord(context, "query_in_the_loop", token)


@task(takes_context=True, share_threads=True, order_key=_one_of_ten)
async def query_in_shared_threads(context, token):
    await _query("SELECT set_config('chaos.token', %s, false)", token)
    if context.attempt == 1:
        raise ExpectedError(token)
    if not await _query("SELECT current_setting('chaos.token', true)"):
        await effects.arecord(context, "query_in_shared_threads", token)


@task(takes_context=True, share_threads=True, timeout=2)
async def overdue_in_a_shared_thread(context, token):
    if context.attempt == 1:
        await _query("SELECT pg_sleep(3600)")
    await effects.arecord(context, "overdue_in_a_shared_thread", token)


@task(takes_context=True)
def dependent(context, token):
    effects.record(context, "dependent", token)
