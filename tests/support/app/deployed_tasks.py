"""A task whose limits come from an environment variable, to simulate workers on different releases."""

import json
import os

from django_pgqueue import task

from .worker_tasks import mark_and_wait_for


@task(**json.loads(os.environ.get("DEPLOYED_LIMITS", "{}")))
def call_service(note, key):
    mark_and_wait_for.func(note, key)


@task(max_running=1, limit_key=lambda day, key: day.isoformat())
def call_service_for(day, key):
    mark_and_wait_for.func(str(day), key)
