"""Enqueue jobs for two tenants, run a worker, and print each tenant's orders as JSON."""

import json
import subprocess
import sys

import django

django.setup()

from customers.models import Customer  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402
from shop.models import Order  # noqa: E402
from shop.tasks import leave_schema, note_order, note_order_async, note_order_atomically, report_schema  # noqa: E402

from django_pgqueue.models import Job, QuotaState  # noqa: E402

TENANTS = ("blue", "green")

for name in TENANTS:
    Customer.objects.create(schema_name=name)
for name in TENANTS:
    with schema_context(name):
        note_order.enqueue(f"{name} sync")
        note_order.enqueue_many([[f"{name} bulk"]])
        note_order_async.enqueue(f"{name} async")
        note_order_atomically.enqueue(f"{name} atomic")
        leave_schema.enqueue(name)
        schema_result = report_schema.enqueue()
Job.objects.filter(pk=schema_result.job_id).update(metadata=None)  # like the job of a schedule
subprocess.run(
    [sys.executable, "-m", "django", "runworker", "--burst", "--concurrency", "1"], check=True, stdout=sys.stderr
)

seen = {}
for name in TENANTS:
    with schema_context(name):
        seen[name] = [sorted(Order.objects.values_list("note", flat=True)), Job.objects.filter(status="done").count()]
schema_result.refresh()
print(json.dumps({**seen, "no tenant": schema_result.return_value, "quotas": list(map(str, QuotaState.objects.all()))}))
