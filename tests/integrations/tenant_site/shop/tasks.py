from django.db import connection
from django_tenants.utils import schema_context

from django_pgqueue import task

from .models import Order
from .tenants import for_tenant


@task
def note_order(schema_name, note):
    with schema_context(schema_name):
        Order.objects.create(note=note)


@task
@for_tenant
def note_order_too(note):
    Order.objects.create(note=note)


@task
def leave_schema(schema_name):
    """Switch schemas without switching back."""
    connection.set_schema(schema_name)


@task
def report_schema():
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        return [connection.schema_name, *cursor.fetchone()]
