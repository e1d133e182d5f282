"""Tasks of every kind that pass their context to a function in ACTS. They have a single attempt."""

import random

from django_pgqueue import task

from .tasks import ACTS


@task(takes_context=True, max_attempts=1)
def act_sync(context, name):
    return ACTS[name](context)


@task(takes_context=True, max_attempts=1)
async def act_async(context, name):
    return ACTS[name](context)


@task(takes_context=True, max_attempts=1, atomic=True)
def act_atomic(context, name):
    return ACTS[name](context)


def enqueue_action(action, kind=act_sync):
    """Enqueue a job of the task *kind* that calls *action*, and return its id."""
    name = f"act {random.random()}"
    ACTS[name] = action
    return kind.enqueue(name).job_id
