"""The snippets that belong to no file, mostly from the guides on quotas, the outbox, stored schedules and workflows."""

import sys
import time
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from unittest import mock
from zoneinfo import ZoneInfo

import celery
import pytest
from django.utils import timezone

from django_pgqueue import Quota, consume_once
from django_pgqueue.messaging import broker
from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.helpers import run_sql
from tests.support.repository.documents import DOCS, Procedure, block_with, blocks
from tests.support.repository.examples import PACKAGE
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)


def source(*found):
    return "\n".join(block.text for block in found).replace("from shop", f"from {PACKAGE}")


def response(status, retry_after=None):
    headers = {} if retry_after is None else {"Retry-After": retry_after}
    return mock.Mock(status_code=status, headers=headers, json=lambda: "a summary")


def delay_of(job):
    return round((job.available_at - timezone.now()) / timedelta(minutes=1))


class TestQuotas:
    page = "howto/quotas.md"
    given = (
        (
            "services",
            "from unittest import mock\ngeocode, guess_location, post, translate = (mock.Mock() for _ in range(4))",
        ),
        ("tasks", source(*(block for block in blocks(DOCS / page, "python") if not block.file_name))),
    )

    def test_one_bad_address_does_not_stop_the_others(self, shop):
        shop.services.geocode.side_effect = [LookupError, None]
        shop.tasks.locate.enqueue(["", "Oslo"])

        run_jobs(raise_errors=True)

        assert shop.services.geocode.call_args_list == [mock.call(""), mock.call("Oslo")]

    def test_a_paused_quota_snoozes_the_job_in_spite_of_its_try_block(self, shop):
        shop.tasks.geocoder.pause("1h")
        shop.tasks.locate.enqueue(["Oslo"])

        run_jobs()

        assert (Job.objects.get().snoozes, shop.services.geocode.called) == (1, False)
        assert [result.status for result in advance_time("2h")] == ["SUCCESSFUL"]

    def test_a_429_of_the_shared_service_delays_the_job_by_its_header(self, shop):
        shop.services.llm = SimpleNamespace(post=mock.AsyncMock(side_effect=[response(429, "3600"), response(200)]))
        shop.tasks.summarize.enqueue(7, "A text of some tokens.")

        run_jobs()

        assert shop.services.llm.post.call_count == 1
        assert advance_time("2h")[-1].return_value == "a summary"

    @pytest.mark.parametrize(
        ("header", "minutes"), [("120", 2), ("31536000", 30), ("9" * 20, 30), ("soon", 1), (None, 1)]
    )
    def test_a_429_of_one_endpoint_delays_only_its_jobs_and_not_for_long(self, shop, header, minutes):
        shop.services.post.side_effect = lambda url, json: response(429, header) if url == "busy" else response(200)
        first, *_ = (shop.tasks.deliver.enqueue(url, {}).job_id for url in ("busy", "busy", "healthy"))

        run_jobs()

        assert list(Job.objects.order_by("pk").values_list("status", flat=True)) == ["pending", "blocked", "done"]
        assert delay_of(Job.objects.get(pk=first)) == minutes

    def test_a_job_that_dismisses_its_snooze_succeeds_with_the_fallback(self, shop):
        shop.services.guess_location.return_value = "Norway"
        shop.tasks.geocoder.pause("1h")
        shop.tasks.locate_or_guess.enqueue("Oslo")

        [result] = run_jobs()

        assert (result.return_value, shop.services.geocode.called) == ("Norway", False)

    def test_the_view_answers_429_while_the_quota_of_the_tasks_is_paused(self, shop, rf):
        shop.services.geocode.return_value = "Norway"
        request = rf.get("/", {"address": "Oslo"})

        before = shop.tasks.find_address(request)
        shop.tasks.geocoder.pause("1h")
        during = shop.tasks.find_address(request)

        assert (before.status_code, during.status_code, shop.services.geocode.call_count) == (200, 429, 1)
        assert round(int(during["Retry-After"]) / 3600) == 1

    def test_the_rate_that_the_page_chooses_stays_below_the_services_limit(self):
        block = block_with(self.page, "The service allows 600").text
        quota = mock.Mock(wraps=Quota)

        exec(block, {"Quota": quota})

        assert int(quota.call_args.args[1].removesuffix("/m")) + quota.call_args.kwargs["burst"] == 600 * 0.95

    def test_the_slowest_of_several_quotas_snoozes_the_job(self, shop):
        shop.services.translate.return_value = "Hallo"
        shop.tasks.per_day.pause("1h")
        shop.tasks.translate.enqueue("Hello")

        run_jobs()

        assert not shop.services.translate.called
        assert [result.return_value for result in advance_time("2h")] == ["Hallo"]


ORDER_MODEL = """
from django.db import models

class Order(models.Model):
    status = models.TextField()
"""
SHOP_TASKS = """
from django_pgqueue import task

@task
def send_receipt(order_id): ...

@task
def send_digest(user_id): ...

@task
def sync_stock(): ...
"""


class TestOutbox:
    page = "howto/outbox.md"
    given = (("models", ORDER_MODEL), ("tasks", SHOP_TASKS))

    def run(self, *words):
        names = {}
        exec(source(*(block_with(self.page, each) for each in words)), names)
        return names

    def test_the_settings_send_a_paid_order_with_the_password_that_the_url_lacks(self, shop, settings, monkeypatch):
        monkeypatch.setenv("BROKER_PASSWORD", "secret")
        monkeypatch.setattr(broker, "send", mock.Mock())
        settings.TASKS = self.run("BROKER_PASSWORD")["TASKS"]
        order = shop.models.Order.objects.create(pk=7)

        self.run("def mark_paid", "mark_paid(7)")
        run_jobs(raise_errors=True)

        order.refresh_from_db()
        assert (order.status, broker.send.call_args.args[0]) == ("paid", "amqp://shop:secret@rabbit.example.org/")

    def test_a_duplicate_message_enqueues_no_second_receipt(self, shop):
        names = {"consume_once": consume_once}
        exec(source(block_with(self.page, "def bill")), names)
        message = SimpleNamespace(properties={"message_id": "one"}, payload={"order": 7})

        names["bill"](message)
        names["bill"](message)

        assert [result.args for result in run_jobs()] == [[7]]


class TestStoredSchedules:
    document = "howto/stored-schedules.md"
    given = (("tasks", SHOP_TASKS),)

    def test_a_schedule_is_created_disabled_and_deleted_by_its_name(self, shop):
        disable, delete = block_with(self.document, "is_enabled=False").text.splitlines()
        exec(source(block_with(self.document, ".save()")), names := {})
        [first_run] = Schedule.objects.get(args=[42]).next_runs(1)

        exec(disable, names)
        later_runs = Schedule.objects.get().next_runs(1)
        exec(delete, names)

        assert (first_run.astimezone(ZoneInfo("Asia/Tokyo")).hour, later_runs) == (7, [])
        assert not Schedule.objects.exists()

    def test_the_calls_create_their_schedules_once(self, shop):
        for _ in range(2):
            exec(source(block_with(self.document, "stock of acme")), {})

        stock, digest = Schedule.objects.order_by("pk")
        assert digest.args == [7]
        assert Job.objects.get(pk=stock.run_now().id).metadata == {"tenant": "acme"}
        assert [run.astimezone(ZoneInfo("Asia/Tokyo")).hour for run in digest.next_runs(2)] == [7, 7]


class TestWorkflows:
    page = "howto/patterns.md"
    given = (
        ("provider", "tips = []\ncreate_account = str\nsend_tips = tips.append"),
        ("onboarding", block_with(page, "# shop/onboarding.py").text),
    )

    def test_the_advice_for_tests_wakes_a_sleeping_task(self, shop, monkeypatch):
        advice = Procedure(self.page, "Resume after a crash, and sleep between steps").code("mock.patch")
        shop.onboarding.onboard.enqueue(7)
        run_jobs()

        monkeypatch.setitem(sys.modules, "shop", shop)
        monkeypatch.setitem(sys.modules, "shop.onboarding", shop.onboarding)
        exec(f"{advice} advance_time('4d')", {"mock": mock, "time": time, "advance_time": advance_time})

        assert shop.provider.tips == ["7"]


def test_the_first_statement_of_the_guide_on_sql_enqueues_a_receipt():
    [(job_id,)] = run_sql(blocks(DOCS / "howto/sql.md", "sql")[0].text)

    assert Job.objects.values_list("pk", "kwargs").get() == (job_id, {"order_id": 7})


class TestConvertingACeleryTask:
    given = (("tasks", block_with("howto/from-celery.md", "send_receipt_from_celery").text),)

    @pytest.fixture(autouse=True)
    def _keep_the_task_out_of_other_celery_apps(self, monkeypatch):
        monkeypatch.setattr(celery, "shared_task", partial(celery.Celery(set_as_current=False).task, shared=False))

    def test_the_celery_task_of_the_old_name_gives_the_new_one_a_job_of_its_own(self, shop):
        old = shop.tasks.send_receipt_from_celery

        old.run(7)

        assert old.name == "shop.tasks.send_receipt"
        assert Job.objects.for_task(shop.tasks.send_receipt).values_list("args", "max_attempts").get() == ([7], 1)


class TestKeepingASecret:
    given = (("tasks", block_with("howto/secrets.md", "sensitive_variables").text),)

    def test_the_card_is_masked(self, shop, pgqueue):
        job_id = shop.tasks.charge_card.enqueue(8642, "4111-1111").job_id

        shown = pgqueue("show", str(job_id))

        assert "8642" in shown and "4111-1111" not in shown
