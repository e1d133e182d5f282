"""Failing tasks for the incident in tests/browser/test_night.py. They succeed once the MENDED mark exists."""

import threading

from django.db import transaction

from django_pgqueue import task

from .models import Mark

MENDED = "mended"


def _fail_with(error):
    if not Mark.objects.filter(note=MENDED).exists():
        raise error


@task(max_attempts=1)
def send_receipt(number):
    _fail_with(ConnectionRefusedError(111, "Connection refused"))


@task(max_attempts=1)
def charge_card(number):
    _fail_with(PermissionError("The key of the payment provider has expired."))


@task(max_attempts=1)
def update_index(number):
    _fail_with(TimeoutError("The search engine has not answered for 10 s."))


@task
def sum_up_stock():
    """Block forever."""
    threading.Event().wait()


@task
@transaction.atomic
def count_stock(mark_id):
    Mark.objects.select_for_update().get(pk=mark_id)


@task(queue_name="slow")
def write_report(number):
    pass
