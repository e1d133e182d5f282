"""Follow the example of a chain in the guide on dependencies."""

import pytest

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.repository.documents import block_with
from tests.support.repository.examples import shop as shop

CHAIN = block_with("howto/dependencies.md", "# shop/reports.py").text


@pytest.mark.django_db(transaction=True)
class TestChain:
    given = (("reports", CHAIN.replace("def count_orders(day): ...", "def count_orders(day): return 12")),)

    def test_each_step_waits_for_the_one_before_and_can_read_its_result(self, shop):
        shop.reports.start_report("2030-01-02")
        assert list(Job.objects.order_by("pk").values_list("status", flat=True)) == ["pending", "blocked", "blocked"]

        results = run_jobs(raise_errors=True)

        assert [each.return_value for each in results] == [12, "We had 12 orders.", None]
