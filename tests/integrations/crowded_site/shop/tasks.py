import sentry_sdk
from asgiref.sync import sync_to_async
from django.core.cache import cache
from django.db import transaction

from django_pgqueue import schedule, task

from .models import Order


@transaction.atomic  # behind a transaction pooler, django-tenants' search path lasts only within a transaction
def create(note):
    cache.get("key")
    Order.objects.create(note=note)


@task
def plain(note):
    sentry_sdk.set_tag("left_by_a_job", note)
    create(note)


@task
async def asynchronous(note):
    await sync_to_async(create)(note)


@task(atomic=True)
def atomic(note):
    create(note)


@task(order_key="shop", job_key="{note}")
def keyed(note):
    create(note)


@schedule(every=1)
@task
def tick():
    pass


@task(max_attempts=1)
def fail():
    raise LookupError("sold out")
