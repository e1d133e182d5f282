"""Tasks that return a dictionary by primary key, or the ID of their own result."""

from decimal import Decimal

from django_pgqueue import task

PRICES = {7: Decimal("1.50")}


@task
def prices():
    return PRICES


@task(atomic=True)
def atomic_prices():
    return PRICES


@task
async def async_prices():
    return PRICES


@task(takes_context=True)
def export(context, user="ann"):
    return context.task_result.id


@task(takes_context=True, job_key="sync", if_exists="replace")
def sync(context):
    return context.task_result.id
