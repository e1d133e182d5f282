"""The guides on ordering and on limits: their examples, and what they say about blocked jobs."""

import re
from datetime import timedelta

import pytest
from django.db import connection, transaction

from django_pgqueue.models import Job
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.helpers import InThread, claim_one, pid_of, wait_for_waiter
from tests.support.repository.documents import DOCS, Procedure, block_with, blocks
from tests.support.repository.examples import PACKAGE
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)

CUSTOMER_MODEL = """
from django.db import models

class Customer(models.Model):
    pass
"""


def assert_shows_the_pages_output(pgqueue, page, result):
    """Run the page's command for the job of *result*. IDs and times may differ from those on the page."""
    _, _, _, subcommand, _ = Procedure(page, "Why a job is blocked").code("pgqueue show").split()
    [shown] = blocks(DOCS / page, "text")

    output = pgqueue(subcommand, str(result.job_id))

    varying = r"(?<=for job )\d+|[\d.]+ (s|min)\b"
    assert re.sub(varying, "N", shown.text).split("\n")[:-1] == [
        re.sub(varying, "N", line) for line in output.splitlines() if "Waiting for" in line or "ahead of it" in line
    ]


class TestOrdering:
    document = "howto/ordering.md"
    given = (("models", CUSTOMER_MODEL),)

    def test_only_the_same_customers_import_waits(self, shop):
        exec(block_with(self.document, "february.csv").text.replace("from shop.", f"from {PACKAGE}."), {})

        claimed = Job.objects.claim("worker", 3)

        assert len(claimed) == 2
        assert Job.objects.get(status="blocked").args == [7, "february.csv"]

    def test_the_lock_keeps_a_shorter_transaction_from_overtaking(self, shop):
        shop.models.Customer.objects.create(pk=7)

        with transaction.atomic():
            shop.imports.start_import(7, "january.csv")
            second = InThread(lambda: shop.imports.start_import(7, "february.csv"))
            wait_for_waiter(pid_of(connection))
        second.result()

        assert [result.args[1] for result in run_jobs()] == ["january.csv", "february.csv"]

    def test_a_job_that_runs_later_blocks_nothing(self, shop):
        shop.tasks.import_orders.using(run_after="1h").enqueue(7, "january.csv")
        shop.tasks.import_orders.enqueue(7, "february.csv")

        assert [result.args[1] for result in run_jobs()] == ["february.csv"]

    def test_the_command_names_the_running_job(self, shop, pgqueue):
        *_, last = (shop.tasks.import_orders.enqueue(7, f"{month}.csv") for month in range(3))
        claim_one()

        assert_shows_the_pages_output(pgqueue, self.document, last)


class TestRateLimits:
    page = "howto/rate-limits.md"
    # An hour instead of the page's second, so that the period can't end during the test.
    given = (
        ("tasks", "from django_pgqueue import task\n" + block_with(page, "push_contact").text.replace("/s", "/h")),
    )

    def test_the_command_says_when_the_next_job_can_start(self, shop, pgqueue):
        *_, last = (shop.tasks.push_contact.enqueue(number) for number in range(13))
        Job.objects.claim("worker", 13)

        assert_shows_the_pages_output(pgqueue, self.page, last)

    def test_a_backlog_starts_in_bursts_that_are_one_period_apart(self, shop):
        shop.tasks.push_contact.enqueue_many([[number] for number in range(25)])

        started = [len(advance_time(timedelta(minutes=minutes))) for minutes in (59, 2, 58, 2)]

        assert started == [10, 10, 0, 5]
