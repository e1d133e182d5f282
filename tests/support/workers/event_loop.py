"""Run async jobs in the slots of the fixture ``make_slots``."""

from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import tasks
from tests.support.helpers import claim_one


def job_in_flight(slots, action, task=tasks.act_async):
    name = f"act {id(action)}"
    tasks.ACTS[name] = action
    task.enqueue(name)
    row = claim_one()
    return InFlightJob(row, row.claim, (), slots.claim_table.add(row.claim), lease_expires_at=float("inf"))


def submit(slots, *actions, task=tasks.act_async):
    """Submit one job for each of *actions*, all at once."""
    jobs = [job_in_flight(slots, action, task) for action in actions]
    slots.submit(jobs)
    return jobs
