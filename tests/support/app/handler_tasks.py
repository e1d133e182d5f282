"""Tasks that fail in a chosen way, and their handlers."""

import os
import time
from dataclasses import asdict

from django.db import connection
from django.tasks import task as django_task
from django.views.decorators.debug import sensitive_variables

from django_pgqueue import Cancel, Fail, Snooze, Unavailable, once, task
from django_pgqueue.exceptions import Hold
from django_pgqueue.models import Job

from .models import Mark

REPAIRED = "repaired"  # With a mark of this name, `work` succeeds.


@task(takes_context=True, priority=-5, max_attempts=2, queue_name="email")
def handle(context, how, when=None):
    if how == "stubborn" and context.attempt == 1:
        raise OSError("The handler fails too.")
    if how == "outage" and not Mark.objects.filter(note=REPAIRED).exists():
        raise Unavailable("The provider is down.")
    failure = context.dead_letter
    Mark.objects.create(note=f"handled {failure.job_id} {failure.error_class.rpartition('.')[2]}")
    return [how, when, context.metadata, asdict(failure)]


@task(takes_context=True, on_dead_letter=handle, max_attempts=1)
def work(context, how, when=None):
    if Mark.objects.filter(note=REPAIRED).exists():
        return
    match how:
        case "fail":
            raise Fail("It can't work.")
        case "cancel":
            raise Cancel
        case "hold":
            raise Hold("Ask somebody.")
        case "snooze":
            raise Snooze("1h")
        case "position":
            context.metadata["row"] = 9
            context.save_metadata()
        case "crash":
            os._exit(1)
        case "hang":
            Mark.objects.create(note="hanging")
            while True:
                time.sleep(0.05)
        case "barrier":
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_advisory_xact_lock_shared(31)")
    raise KeyError(how)


@task(on_dead_letter=handle, max_attempts=1, atomic=True)
def work_atomically(how, when=None):
    Mark.objects.create(note="rolled back")
    raise KeyError(how)


def call_provider(how):
    if Mark.objects.filter(note=REPAIRED).exists():
        return
    match how:
        case "refused":
            raise ConnectionRefusedError
        case "unknown":
            raise TimeoutError


@task(atomic=True, max_attempts=2, queue_name="email")
def refund_atomically(how):
    Mark.objects.create(note="handled atomically")
    if how == "requeue":
        Job.objects.for_task(deliver).filter(status="failed").requeue()
    if how in ("refused", "unknown", "happened", "requeue"):
        once("refund", call_provider, how, unknown="repeat", nothing_happened=ConnectionRefusedError)
    if not Mark.objects.filter(note=REPAIRED).exists():
        raise Snooze("1m") if how == "snooze" else OSError("The handler fails too.")


@task(on_dead_letter=refund_atomically, max_attempts=1)
def deliver(how):
    if not Mark.objects.filter(note=REPAIRED).exists():
        raise KeyError(how)


@task(max_attempts=1)
def work_without_handler(how):
    raise KeyError(how)


@task(max_running=1)
async def handle_async(number):
    await Mark.objects.acreate(note=f"handled {number}")


@task(on_dead_letter=handle_async, max_attempts=1, order_key="one", on_failure="wait")
async def work_async(number):
    raise KeyError(number)


@task(takes_context=True, max_attempts=1)
@sensitive_variables("card")
def quote_failure(context, card):
    raise ValueError(f"Quoting: {context.dead_letter.message}")


@task(takes_context=True, on_dead_letter=quote_failure, max_attempts=1)
@sensitive_variables("card")
def charge(context, card):
    context.metadata["token"] = "saved-t0ken"
    context.save_metadata()
    raise ValueError(f"{card} and saved-t0ken were refused")


@task(backoff="1h")
def await_export(api_key):
    if Mark.objects.filter(note=REPAIRED).exists():
        raise OSError("The export is broken.")
    raise Snooze("1h", f"The <export> for {api_key} isn't ready.\0")


@task(takes_context=True)
def renew_token(context, token):
    context.update_job(args=["new-t0ken"])
    raise Snooze("1h", f"{token} has expired.")


@django_task
def handle_plainly(order_id):
    pass


def ship(order_id):
    pass
