"""Run Celery tasks of two tenants in turn, of which one is revoked, and print each tenant's orders as JSON."""

import json
import subprocess
import sys

import django

django.setup()

from customers.models import Customer  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402
from shop.celery import app, note_order  # noqa: E402
from shop.models import Order  # noqa: E402

TENANTS = [Customer.objects.create(schema_name=name).schema_name for name in ("blue", "green")]

app.control.revoke("green 3")
for number, name in enumerate(TENANTS * 3):
    with schema_context(name):
        note_order.apply_async([f"{name} {number}"], task_id=f"{name} {number}")
subprocess.run([sys.executable, "-m", "django", "runworker", "--burst", "--concurrency=1"], check=True)

seen = {}
for name in TENANTS:
    with schema_context(name):
        seen[name] = sorted(Order.objects.values_list("note", flat=True))
print(json.dumps(seen))
