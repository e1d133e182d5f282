"""The steps of test_crowded_project.py that run inside the project: ``python scenario.py STEP ARGUMENT…``."""

import itertools
import json
import sys
import time
from pathlib import Path

import django

django.setup()

import sentry_sdk  # noqa: E402
from customers.models import Customer  # noqa: E402
from django.db import transaction  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402
from shop import tasks  # noqa: E402

KINDS = (tasks.plain, tasks.asynchronous, tasks.atomic, tasks.keyed)


def create_tenant(name):
    Customer.objects.create(schema_name=name)


def enqueue_each_kind(tenant, label):
    with schema_context(tenant), transaction.atomic():
        return [kind.enqueue(f"{tenant} {kind.name} {label}") for kind in KINDS]


def produce(tenant):
    """Enqueue until the process is terminated."""
    for number in itertools.count():
        enqueue_each_kind(tenant, number)
        time.sleep(0.1)


def enqueue_and_wait(*tenants):
    """Read each result before a worker changes it, so that a query cache could keep the old row."""
    with sentry_sdk.start_span(name="checkout"):
        results = [
            each for tenant in tenants for number in range(10) for each in enqueue_each_kind(tenant, f"new {number}")
        ]
    results.append(tasks.fail.using(priority=-1).enqueue())
    for result in results:
        result.refresh()
    Path("enqueued").touch()
    print(json.dumps([result.wait(60).status for result in results]))
    sentry_sdk.flush()


globals()[sys.argv[1]](*sys.argv[2:])
