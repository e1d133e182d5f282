"""A mixed load. Each task writes its note to the database and returns it, so a job shows which task finalized it."""

import time
from pathlib import Path

from django.db import transaction

from django_pgqueue import once, task

from .models import Mark


def _work(note, gate):
    Mark.objects.exists()  # the connection is open before the gate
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


@task(order_key="one")
def ordered(note):
    return _work(note, None)


@task
def effect(note):
    with transaction.atomic():
        return _work(once(note, str, note), None)


@task
async def awaiting(note):
    return (await Mark.objects.acreate(note=note)).note


@task
def offline(note, gate):
    """It needs no connection, so it survives a failover, and it ignores that its claim is lost."""
    Path(f"{gate}.{note}").touch()
    while not Path(gate).exists():
        try:
            time.sleep(0.02)
        except BaseException:
            continue
    return note
