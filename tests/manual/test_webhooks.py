"""Follow the recipe for webhooks."""

from unittest import mock

import pytest

from django_pgqueue.models import Job
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.features.monitoring import register_fake_worker, run_checks
from tests.support.repository.documents import block_with
from tests.support.repository.examples import shop as shop

MODELS = """
from django.db import models

class Endpoint(models.Model):
    url = models.TextField()
    is_enabled = models.BooleanField(default=True)

class Event(models.Model):
    endpoint = models.ForeignKey(Endpoint, models.CASCADE)
    payload = models.JSONField()
"""
PROVIDER = """
received, refused = [], set()

def post(url, payload, event_id):
    if (url, payload) in refused:
        raise ConnectionError(url)
    received.append((url, payload))
"""


@pytest.mark.django_db(transaction=True)
class TestWebhooks:
    given = (
        ("models", MODELS),
        ("provider", PROVIDER),
        ("webhooks", block_with("howto/patterns.md", "# shop/webhooks.py").text),
    )

    def test_occasional_errors_in_a_backlog_do_not_add_up(self, shop):
        endpoint = shop.models.Endpoint.objects.create(url="flaky")
        shop.models.Event.objects.bulk_create(shop.models.Event(endpoint=endpoint, payload=n) for n in range(12))
        shop.provider.post = mock.Mock(side_effect=[ConnectionError, None] * 12)

        shop.webhooks.enable(endpoint)
        advance_time("1h")

        assert not shop.models.Event.objects.exists()

    def test_an_endpoint_is_disabled_without_losing_or_reordering_events_or_failing_health(self, shop):
        broken, working = (shop.models.Endpoint.objects.create(url=url) for url in ("broken", "working"))
        shop.provider.refused.add(("broken", 2))
        for number in (1, 2, 3):
            shop.webhooks.publish(broken, number)
            shop.webhooks.publish(working, number)

        for _ in range(12):
            advance_time("1h")
            register_fake_worker()
            assert [check for check in run_checks().values() if not check.ok] == []

        assert shop.provider.received == [("broken", 1), ("working", 1), ("working", 2), ("working", 3)]
        assert dict(shop.models.Endpoint.objects.values_list("url", "is_enabled")) == {"broken": False, "working": True}
        assert list(Job.objects.exclude(status="done").values_list("status", flat=True)) == ["failed"]

        shop.provider.refused.clear()
        shop.webhooks.publish(broken, 4)
        run_jobs()
        assert len(shop.provider.received) == 4
        shop.webhooks.enable(broken)
        run_jobs()

        assert shop.provider.received[4:] == [("broken", 2), ("broken", 3), ("broken", 4)]
