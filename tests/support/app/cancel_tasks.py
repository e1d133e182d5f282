"""Tasks that end in other ways than by succeeding or failing."""

import time

from django.core.exceptions import ObjectDoesNotExist

from django_pgqueue import Cancel, Retry, once, task

from .models import Mark

ERRORS = {
    "cancel": Cancel("Sold out."),
    "retry": Retry(),
    **{each.__name__: each("oops") for each in (Mark.DoesNotExist, LookupError, KeyError, IndexError, OSError)},
}


@task(cancel_on=(ObjectDoesNotExist, KeyError, Retry), fail_on=LookupError)
def raises(name):
    raise ERRORS[name]


@task(atomic=True)
def writes_and_cancels():
    Mark.objects.create(note="written")
    raise Cancel


@task(order_key="account", on_failure="wait")
def ordered(cancels):
    if cancels:
        raise Cancel


@task(cancel_on=Exception)
def cancels_on_anything():
    pass


def pay(fails):
    if fails:
        raise TimeoutError


@task(order_key="account", on_failure="wait", backoff="1h", expires="1d")
def transfer(number):
    once(f"transfer:{number}", pay, number == 1, unknown="hold")


@task
def endless():
    time.sleep(0.1)
    endless.enqueue()
