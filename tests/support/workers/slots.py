"""Run jobs in the slots of the fixture ``make_slots``."""

import random
import threading

from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import tasks
from tests.support.helpers import claim_one, wait_until


def submit(slots, action, task=tasks.act):
    """Submit a job that calls *action*."""
    name = f"act {random.random()}"
    tasks.ACTS[name] = action
    task.enqueue(name)
    row = claim_one()
    job = InFlightJob(row, row.claim, (), slots.claim_table.add(row.claim), lease_expires_at=float("inf"))
    slots.submit([job])
    return job


def ended(job):
    wait_until(lambda: job.attempted is not None, "the attempt to end")
    return job.attempted


def stopped(job):
    """Like `ended` for an interrupted job, which the interrupter would keep polling."""

    def poll():
        if stop := job.stop:
            stop.poll()
        return job.attempted

    return wait_until(poll, "the attempt to stop")


def slot_threads():
    return {str(thread.ident) for thread in threading.enumerate() if thread.name.startswith("pgqueue-slot")}


def spin_until(event):
    while not event.is_set():
        pass


def spin():
    while True:
        pass
