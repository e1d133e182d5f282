"""Tasks that return a dictionary by primary key."""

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
