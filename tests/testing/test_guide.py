"""The tests in docs/howto/testing.md pass as they are written."""

import re
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.core import mail
from django.db import transaction

from django_pgqueue.schedules import declared
from django_pgqueue.testing import assert_enqueued
from tests.support.repository.documents import DOCS, blocks
from tests.support.repository.examples import shop as shop


@pytest.fixture(autouse=True)
def _forget_schedules(db):
    with mock.patch.dict(declared):
        yield


class TestGuide:
    document = "howto/testing.md"

    @pytest.mark.system
    def test_examples_pass(self, shop):
        examples = [value for name, value in vars(shop.test_tasks).items() if name.startswith("test_")]
        examples.append(async_to_sync(shop.test_tasks.ReceiptTests().test_receipt))
        assert len(examples) == (DOCS / self.document).read_text().count("def test_")

        for example in examples:
            mail.outbox.clear()
            with transaction.atomic():
                example()
                transaction.set_rollback(True)

    def test_the_failure_message_is_as_shown(self, shop):
        [shown] = blocks(DOCS / self.document, "text")
        shop.tasks.place_order(1, "ada@example.com")

        with pytest.raises(AssertionError) as caught:
            assert_enqueued(shop.tasks.send_receipt, order_id=2)

        message = re.sub(r"job \d+", "job 1", str(caught.value)).replace("tests.support.app.", "")
        assert f"AssertionError: {message}\n" == shown.text
