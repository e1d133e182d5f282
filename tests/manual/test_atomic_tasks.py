"""The tasks of the guide on atomic tasks, exactly as they are written."""

from functools import partial
from unittest import mock

import pytest

from django_pgqueue.execution import attempt
from django_pgqueue.execution.atomic import atomically
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.helpers import StubExecutor, claim_one, make_due
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)

MODELS = """
from django.db import models

class Account(models.Model):
    balance = models.IntegerField(default=0)

class Voucher(models.Model):
    cents = models.IntegerField()
    is_used = models.BooleanField(default=False)
"""
CRM = """
calls = []

def set_balance(account_id, cents):
    calls.append((account_id, cents))
"""


class TestAtomicTasks:
    document = "howto/atomic-tasks.md"
    given = (("models", MODELS), ("crm", CRM))

    def test_the_credit_and_the_success_are_committed_together(self, shop):
        account = shop.models.Account.objects.create()
        shop.tasks.add_credit.enqueue(account.pk, 500)
        job = claim_one()
        as_in_a_slot = StubExecutor(finalizes=True, atomically=partial(atomically, "default", job.claim))

        attempt.run(job, None, executor=as_in_a_slot)  # An ordinary task's outcome would be recorded only later.

        account.refresh_from_db()
        assert (account.balance, Job.objects.get().status) == (500, "done")

    def test_two_jobs_add_the_credit_twice_but_redeem_a_voucher_once(self, shop):
        account = shop.models.Account.objects.create()
        voucher = shop.models.Voucher.objects.create(cents=30)
        for _ in range(2):
            shop.tasks.add_credit.enqueue(account.pk, 500)
            shop.tasks.redeem.enqueue(voucher.pk, account.pk)

        run_jobs()

        assert shop.crm.calls == [(account.pk, 1030)]

    def test_a_failed_attempt_leaves_neither_changes_nor_a_second_job(self, shop):
        account = shop.models.Account.objects.create()
        voucher = shop.models.Voucher.objects.create(cents=30)
        job_id = shop.tasks.redeem.enqueue(voucher.pk, account.pk).job_id
        report_balance = shop.tasks.report_balance

        def enqueue_and_fail(account_id):
            report_balance.enqueue(account_id)
            raise RuntimeError("The last step failed.")

        with mock.patch.object(shop.tasks, "report_balance", mock.Mock(enqueue=enqueue_and_fail)):
            run_jobs()
        account.refresh_from_db()
        after_failure = (account.balance, Job.objects.count())
        make_due(job_id)
        run_jobs()

        assert after_failure == (0, 1)
        assert shop.crm.calls == [(account.pk, 30)]
