"""Tasks with expected failures."""

from django.contrib.auth.models import Group
from django.core.exceptions import ObjectDoesNotExist

from django_pgqueue import Cancel, Retry, task

ERRORS = {
    "cancel": Cancel("Sold out."),
    "retry": Retry(),
    **{each.__name__: each("oops") for each in (Group.DoesNotExist, LookupError, KeyError, IndexError, OSError)},
}


@task(cancel_on=(ObjectDoesNotExist, KeyError, Retry), fail_on=LookupError)
def raises(name):
    raise ERRORS[name]


@task(atomic=True)
def writes_and_cancels():
    Group.objects.create(name="written")
    raise Cancel


@task(order_key="account", on_failure="wait")
def ordered(cancels):
    if cancels:
        raise Cancel


@task(cancel_on=Exception)
def cancels_on_anything():
    pass
