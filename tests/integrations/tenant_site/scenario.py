"""Enqueue jobs for two tenants, run a worker, and print each tenant's orders as JSON."""

import json
import subprocess
import sys

import django

django.setup()

from customers.models import Customer  # noqa: E402
from django.db import connection  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402
from shop.models import Order  # noqa: E402
from shop.tasks import leave_schema, note_order, note_order_too, report_schema  # noqa: E402

from django_pgqueue.models import Job  # noqa: E402

TENANTS = ("blue", "green")

for name in TENANTS:
    Customer.objects.create(schema_name=name)
for name in TENANTS:
    with schema_context(name):
        note_order.enqueue(connection.schema_name, f"{name} 1")
        note_order_too.enqueue(connection.schema_name, f"{name} 2")
        leave_schema.enqueue(name)
        schema_result = report_schema.enqueue()
subprocess.run(
    [sys.executable, "-m", "django", "runworker", "--burst", "--concurrency", "1"], check=True, stdout=sys.stderr
)

seen = {}
for name in TENANTS:
    with schema_context(name):
        seen[name] = [list(Order.objects.order_by("id").values_list("note", flat=True)), Job.objects.count()]
schema_result.refresh()
print(json.dumps({**seen, "no tenant": schema_result.return_value}))
