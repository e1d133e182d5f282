"""Tasks with another decorator below ``@task``. Each returns what it was called with."""

from contextlib import asynccontextmanager, contextmanager
from functools import wraps

import wrapt
from django.db import transaction
from django.utils import translation
from django.views.decorators.debug import sensitive_variables

from django_pgqueue import consume_once, task


@contextmanager
def timed():
    yield


@asynccontextmanager
async def async_timed():
    yield


def logged(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def with_client(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("client", *args, **kwargs)

    return wrapper


def with_client_atomically(function):
    @wraps(function)
    @transaction.atomic
    def wrapper(*args, **kwargs):
        return function("client", *args, **kwargs)

    return wrapper


@wrapt.decorator
def with_client_by_proxy(function, instance, args, kwargs):
    return function("client", *args, **kwargs)


def with_options(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.setdefault("language", "en")
        return [kwargs.pop("force", False), *function(*args, **kwargs)]

    return wrapper


def in_tenant(function):
    @wraps(function)
    def wrapper(tenant, *args, force=False, **kwargs):
        return [tenant, force, function(*args, **kwargs)]

    return wrapper


@task
@transaction.atomic
def atomic(order_id):
    return order_id


@task(takes_context=True)
@translation.override("de")
@sensitive_variables("card")
@timed()
def stacked(context, order_id):
    return order_id


@task
@async_timed()
async def awaited(order_id):
    return order_id


@task
@consume_once(lambda order_id: order_id)
def consumed(order_id):
    return order_id


@task
@logged
def unknown(order_id, *, postcode=""):
    return [order_id, postcode]


@task
@transaction.atomic
@with_client
def added(client, order_id):
    return [client, order_id]


@task
@with_client_atomically
def added_atomically(client, order_id):
    return [client, order_id]


@task
@transaction.atomic
@with_client_by_proxy
def added_by_proxy(client, order_id):
    return [client, order_id]


@task
@logged
def optional(order_id, notify=True):
    return [order_id, notify]


@task
@with_options
def configured(order_id, language, notify=True):
    return [order_id, language, notify]


@task
@logged
@in_tenant
def without_tenant(order_id):
    return order_id


@task
@logged
def priced(amount, currency):
    return f"{amount} {currency}"


@task
@logged
@in_tenant
def priced_in_tenant(amount, currency):
    return f"{amount} {currency}"


def in_shop(function):
    @wraps(function)
    def wrapper(context, *args, **kwargs):
        return [kwargs.pop("shop"), function(context, *args, **kwargs)]

    return wrapper


@task(takes_context=True)
@in_shop
def ship(context, order_id):
    return order_id
