from django.db import connection

from django_pgqueue import Quota, task

from .models import Order


@task
def note_order(note):
    Quota("orders", "5/s").acquire()
    Order.objects.create(note=note)


@task
async def note_order_async(note):
    await Quota("orders", "5/s").aacquire()
    await Order.objects.acreate(note=note)
    await note_order.aenqueue(f"{note} follow-up")


@task(atomic=True, takes_context=True, max_attempts=2, backoff=0)
def note_order_atomically(context, note):
    """Fail once after writing, which must be rolled back."""
    Quota("orders", "5/s").acquire()
    Order.objects.create(note=note)
    if context.attempt == 1:
        raise ValueError("The first attempt fails.")


@task
def leave_schema(schema_name):
    """Switch schemas without switching back."""
    connection.set_schema(schema_name)


@task
def report_schema():
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        return [connection.schema_name, *cursor.fetchone()]
