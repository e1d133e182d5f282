"""Which read-only errors cost a job an attempt. tests/faults/test_failover.py uses real servers."""

import pytest
from django.db import transaction

from django_pgqueue import Quota, once
from django_pgqueue.core.outcomes import Released, Retried
from django_pgqueue.execution import committing
from tests.support.app.models import Mark
from tests.support.helpers import here, sql
from tests.support.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize(
    "write", [lambda: once("charge", int), lambda: Quota("mail", "1/s").acquire()], ids=["once", "quota"]
)
def test_attempt_is_refunded_if_only_its_second_connection_reaches_the_old_primary(make_slots, monkeypatch, write):
    connect = committing._second_connection

    def connect_to_old_primary(connection):
        sql(second := connect(connection), "SET default_transaction_read_only = on")
        return second

    monkeypatch.setattr(committing, "_second_connection", connect_to_old_primary)

    attempted = ended(submit(make_slots(1), transaction.atomic()(write)))

    assert type(attempted.outcome) is Released
    assert "read-only" in attempted.outcome.reason


def test_write_in_a_transaction_that_the_task_made_read_only_counts(make_slots):
    @transaction.atomic
    def write():
        here("SET TRANSACTION READ ONLY")
        Mark.objects.create(note="refused")

    assert type(ended(submit(make_slots(1), write)).outcome) is Retried
