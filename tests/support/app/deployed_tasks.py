"""A task whose limits come from an environment variable, to simulate workers on different releases."""

import json
import os

from django.db import connection

from django_pgqueue import task

from .models import Mark
from .worker_tasks import mark_and_wait_for


@task(**json.loads(os.environ.get("DEPLOYED_LIMITS", "{}")))
def call_service(note, key):
    mark_and_wait_for.func(note, key)


@task(max_running=1, limit_key=lambda day, key: day.isoformat())
def call_service_for(day, key):
    mark_and_wait_for.func(str(day), key)


@task(max_running=1, limit_key=lambda: Mark.objects.get().note, backoff=0.1)
def call_marked_service():
    pass


def _current_schema():
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        return cursor.fetchone()[0]


@task(max_running=1, limit_key=_current_schema)
def call_tenants_service():
    pass
