"""Tasks for the tests of pausing a task. Each leaves its note as a mark."""

from django_pgqueue import task

from .models import Mark


@task(max_attempts=1)
def harmful(note):
    Mark.objects.create(note=note)


former_name = harmful


@task
async def harmful_async(note):
    await Mark.objects.acreate(note=note)


@task(order_key="ledger", max_attempts=1)
def debit(note):
    Mark.objects.create(note=note)


@task(order_key="ledger", max_attempts=1)
def credit(note):
    Mark.objects.create(note=note)


@task(rate_limit="2/d")
def rationed(note):
    Mark.objects.create(note=note)
