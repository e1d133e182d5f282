"""Follow the guide on handlers."""

from unittest import mock

import pytest

from django_pgqueue.models import Job
from django_pgqueue.problems.kinds import Kind
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.features.monitoring import findings
from tests.support.repository.examples import shop as shop

MODELS = """
from django.db import models

class Order(models.Model):
    status = models.CharField(max_length=10)
    error = models.TextField()
    total_cents = models.IntegerField()

class Endpoint(models.Model):
    url = models.TextField()
    last_error = models.TextField()
"""
PROVIDER = """
class EndpointError(Exception):
    __module__ = "shop.provider"

def post(url, payload):
    raise EndpointError(f"{url} answered 500.")
"""


@pytest.mark.django_db(transaction=True)
class TestHandlers:
    document = "howto/handlers.md"
    given = (("models", MODELS), ("provider", PROVIDER), ("warehouse", "dispatched = []\ndispatch = dispatched.append"))

    @pytest.fixture(autouse=True)
    def _refunds(self, shop):
        shop.payments.refund = mock.Mock(return_value=None)

    def test_an_order_that_cannot_be_shipped_is_refunded_once(self, shop):
        exec(
            "@task(on_dead_letter=refund, max_attempts=1)\ndef ship(order_id): raise OSError('No stock.')",
            vars(shop.tasks),
        )
        paid, shipped = (shop.models.Order.objects.create(status=each, total_cents=5) for each in ("paid", "shipped"))
        shop.tasks.ship.enqueue_many([[paid.pk], [shipped.pk]])

        run_jobs()
        Job.objects.filter(status="failed").requeue()
        run_jobs()

        orders = shop.models.Order.objects.order_by("pk").values_list("status", "error")
        assert list(orders) == [("failed", "No stock."), ("shipped", "")]
        assert Job.objects.for_task(shop.tasks.refund).filter(status="done").count() == 4
        shop.payments.refund.assert_called_once_with(5)

    def test_after_an_outage_a_requeue_of_both_jobs_refunds_the_order_and_does_not_ship_it(self, shop):
        shop.tasks.ship.enqueue(shop.models.Order.objects.create(status="paid", total_cents=5).pk)
        with (
            mock.patch.object(shop.warehouse, "dispatch", side_effect=ConnectionRefusedError),
            mock.patch.object(shop.payments, "refund", side_effect=ConnectionRefusedError),
        ):
            advance_time("1h")

        assert Job.objects.filter(status="failed").requeue().changed == 2
        run_jobs(raise_errors=True)

        assert (shop.models.Order.objects.get().status, shop.warehouse.dispatched) == ("failed", [])
        shop.payments.refund.assert_called_once_with(5)

    def test_doctor_never_reports_a_broken_webhook(self, shop):
        endpoint = shop.models.Endpoint.objects.create(url="broken")
        shop.webhooks.call_webhook.enqueue(endpoint.pk, {})

        for duration in ("1s", "10m", "80m"):
            assert advance_time(duration)
            assert not {Kind.FAILING_TASK, Kind.DEAD_LETTERS} & findings().keys()

        assert shop.models.Endpoint.objects.get().last_error == "broken answered 500."
        assert not Job.objects.for_task(shop.webhooks.call_webhook).exists()

    def test_doctor_reports_a_fourth_attempt_that_is_still_to_come(self, shop):
        endpoint = shop.models.Endpoint.objects.create(url="broken")
        shop.webhooks.call_webhook.using(max_attempts=4).enqueue(endpoint.pk, {})

        advance_time("90m")

        assert Kind.FAILING_TASK in findings()

    def test_doctor_still_reports_a_bug(self, shop):
        shop.provider.post = mock.Mock(side_effect=KeyError)
        shop.webhooks.call_webhook.enqueue(shop.models.Endpoint.objects.create(url="working").pk, {})

        advance_time("90m")

        assert Kind.FAILING_TASK in findings()
        assert Job.objects.for_task(shop.webhooks.call_webhook).get().status == "failed"

    @pytest.mark.django_db  # as on the page, in a transaction
    def test_the_test_on_the_page_passes(self, shop):
        shop.test_tasks.test_an_order_that_cannot_be_shipped_is_refunded()

        assert list(Job.objects.order_by("pk").values_list("status", "attempts")) == [("failed", 5), ("done", 1)]
