"""A mixed workload. Each task stores and returns its note, so a job's result shows which task produced it."""

import time
from pathlib import Path

from django.db import connection, transaction

from django_pgqueue import once, task

from .models import Mark


def _work(note, gate):
    Mark.objects.exists()  # Open the connection before waiting at the gate.
    if gate:
        Path(f"{gate}.{note}").touch()
        while not Path(gate).exists():
            time.sleep(0.02)
    return Mark.objects.create(note=note).note


@task
def plain(note, gate=None):
    return _work(note, gate)


@task(atomic=True)
def atomic(note, gate=None):
    return _work(note, gate)


@task
def is_on_a_standby():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_is_in_recovery()")
        return cursor.fetchone()[0]


@task(order_key="one")
def ordered(note):
    return _work(note, None)


@task
def effect(note):
    with transaction.atomic():
        return _work(once(note, str, note, unknown="repeat"), None)


@task
async def awaiting(note):
    return (await Mark.objects.acreate(note=note)).note


@task
def offline(note, gate):
    """Survive a failover by not using the database, and ignore the loss of the claim."""
    Path(f"{gate}.{note}").touch()
    while not Path(gate).exists():
        try:
            time.sleep(0.02)
        except BaseException:
            continue
    return note
