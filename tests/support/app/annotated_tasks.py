"""Tasks whose annotations use type aliases, and names that exist only for type checkers."""

from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import wraps
from typing import TYPE_CHECKING, NewType
from uuid import UUID

from django_pgqueue import task

from .tasks import django_task

if TYPE_CHECKING:
    from django.http import HttpRequest

type Money = Decimal
type Maybe[T] = T | None
type Postcode = str
OrderId = NewType("OrderId", UUID)


@task
def invoice(
    number: int = 0,
    amount: Maybe[Money] = None,
    order: OrderId | None = None,
    postcode: Postcode | None = None,
    days: list[date] | None = None,
    prices: frozendict[str, Money] | None = None,
    at: datetime | None = None,
    every: timedelta | None = None,
    request: HttpRequest | None = None,
): ...


@task(job_key="{shop}:{options}")
def export(shop: int, options: frozendict[str, str] = frozendict(format="csv", delimiter=";")): ...


def logged(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@task
@logged
def decorated(first: date | None = None, last: date | None = None): ...


@django_task
def plain(day: date | None = None): ...
