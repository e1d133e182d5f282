"""What the project's web processes do. Each function prints its result as JSON."""

import json

from django.db import connection, connections
from django.test.utils import CaptureQueriesContext

from django_pgqueue import KeyHeldByOtherTenant, consume_once, once
from django_pgqueue.db.base import run_unwrapped
from django_pgqueue.testing import run_jobs
from tests.support.projects.tenant_packages import select, tenant_of_next_query

from . import tasks


def enqueue():
    """Print the errors that green gets for the keys of blue."""
    for name in ("public", "blue", "green"):
        select(name)
        for task in (tasks.plain, tasks.atomic, tasks.asynchronous, tasks.retried):
            task.enqueue(name)
        once(name, int)
        _consume(name)
    errors = []
    for call in (tasks.plain.enqueue, lambda key: once(key, int), _consume):
        try:
            call("blue")
        except KeyHeldByOtherTenant as error:
            errors.append(str(error))
    select("gone")
    tasks.plain.using(max_attempts=1).enqueue("gone")
    print(json.dumps(errors))


def _consume(message_id):
    with consume_once(message_id, consumer="billing"):
        pass


def roll_back():
    """Print the tenant after a rollback that bypasses Django has undone the package's SET."""
    select("blue")
    tenant_of_next_query()
    select("green")
    run_unwrapped(connections["default"], "BEGIN")
    tenant_of_next_query()
    run_unwrapped(connections["default"], "ROLLBACK")
    print(json.dumps(tenant_of_next_query()))


def measure():
    """Print the class of a job's tenant, and how many more queries than a job of the public schema it needs."""
    tasks.task_finished.disconnect(tasks.note_signal)
    counts = {}
    for name in ("public", "public", "blue"):  # The first run fills caches.
        select(name)
        tasks.kind_of_tenant.enqueue()
        with CaptureQueriesContext(connection) as queries:
            [result] = run_jobs(raise_errors=True)
        counts[name] = sum("search_path" not in query["sql"] for query in queries)
    print(json.dumps([result.return_value, counts["blue"] - counts["public"]]))
