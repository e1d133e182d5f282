"""Run the examples in the how-to guide on progress, exactly as they are written."""

import json
from types import SimpleNamespace

import pytest

from django_pgqueue.testing import run_jobs
from tests.support.helpers import make_due
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)


class TestProgress:
    document = "howto/progress.md"

    def test_the_view_shows_the_progress(self, shop):
        request = SimpleNamespace(session={"gift_job": shop.tasks.send_gifts.enqueue([7, 8]).id})
        before = json.loads(shop.views.gift_progress(request).content)

        run_jobs()

        assert before == {"finished": False, "done": 0, "total": None, "message": ""}
        after = json.loads(shop.views.gift_progress(request).content)
        assert after == {"finished": True, "done": 2, "total": 2, "message": "Order 8"}

    def test_a_retry_resumes_where_the_first_attempt_stopped(self, shop, monkeypatch):
        result = shop.tasks.send_many_gifts.enqueue([7, 8, 9])
        with monkeypatch.context() as patch:
            patch.setattr(shop.payments, "send_gift", lambda order_id: shop.payments.gifts.append(7 // (order_id == 7)))
            run_jobs()

        make_due(result.job_id)
        [retried] = run_jobs()

        assert (shop.payments.gifts, retried.attempts, retried.metadata) == ([7, 8, 9], 2, {"sent": 3})
