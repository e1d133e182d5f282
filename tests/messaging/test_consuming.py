"""consume_once() processes a message once, however often it is delivered."""

from contextlib import suppress
from uuid import uuid4

import pytest
from django.db import IntegrityError, connection, transaction

from django_pgqueue import consume_once
from django_pgqueue.messaging import consuming
from django_pgqueue.models import ConsumedMessage
from tests.support.app.models import Mark
from tests.support.helpers import InThread, name_of, pid_of, run_sql, wait_for_waiter

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@consume_once(lambda message_id, error=None: message_id)
def ship(message_id, error=None):
    Mark.objects.create(note="shipped")
    if error:
        raise error
    return "shipped"


@consume_once(lambda message_id: message_id)
def bill(message_id):
    return "billed"


@pytest.mark.parametrize("message_id", ["it's %s", 0, uuid4()], ids=["text", "number", "uuid"])
def test_function_is_not_called_for_a_duplicate(message_id):
    assert [ship(message_id), ship(str(message_id)), ship("another")] == ["shipped", None, "shipped"]


def test_block_is_rolled_back_for_a_duplicate():
    answers, committed = [], []

    with transaction.atomic():
        for _ in range(2):
            with consume_once("a", consumer="billing") as is_new:
                answers.append(is_new)
                Mark.objects.create(note="shipped")
                transaction.on_commit(lambda: committed.append(True))

    assert (answers, Mark.objects.count(), committed) == ([True, False], 1, [True])


def test_after_an_error_the_message_is_new_again():
    with pytest.raises(LookupError):
        ship("a", LookupError())
    with pytest.raises(LookupError), consume_once("a", consumer=f"{__name__}.ship"):
        raise LookupError

    assert ship("a") == "shipped"
    assert Mark.objects.count() == 1


def test_a_block_needs_a_name_so_that_it_cannot_skip_the_messages_of_another():
    with pytest.raises(TypeError, match="needs consumer="), consume_once("a"):
        pytest.fail("The block ran.")

    answers = []
    for consumer in ("billing", "shipping", "billing"):
        with consume_once("a", consumer=consumer) as is_new:
            answers.append(is_new)

    assert answers == [True, True, False]


def test_the_empty_name_has_the_records_of_blocks_that_had_none():
    ConsumedMessage.objects.create(consumer="", message_id="a")

    with consume_once("a", consumer="") as is_new:
        assert not is_new
    assert consume_once("a", consumer="")(lambda: "handled")() is None


def test_caught_database_error_is_not_treated_as_success():
    with (
        pytest.raises(transaction.TransactionManagementError),
        consume_once("a", consumer="billing"),
        suppress(IntegrityError),
    ):
        Mark.objects.create(note=None)

    assert not ConsumedMessage.objects.exists()


def test_each_consumer_gets_the_message():
    renamed = consume_once("a", consumer=f"{__name__}.bill")(lambda: "billed again")

    assert [ship("a"), bill("a"), renamed()] == ["shipped", "billed", None]


@pytest.mark.parametrize(("is_rolled_back", "second_result"), [(False, None), (True, "shipped")])
def test_concurrent_consumer_waits_for_the_first(is_rolled_back, second_result):
    with transaction.atomic():
        ship("a")
        second = InThread(lambda: ship("a"))
        wait_for_waiter(pid_of(connection))
        transaction.set_rollback(is_rolled_back)

    assert second.result() == second_result
    assert Mark.objects.count() == 1


def test_the_record_is_in_the_database_of_the_transaction():
    for _ in range(2):
        with consume_once("a", consumer="billing", using="other"):
            Mark.objects.using("other").create(note="shipped")

    assert Mark.objects.using("other").count() == ConsumedMessage.objects.using("other").count() == 1
    assert not ConsumedMessage.objects.exists()


def test_records_are_deleted_after_thirty_days(monkeypatch):
    ship(29)
    ship(31)
    run_sql("UPDATE django_pgqueue_consumedmessage SET consumed_at = now() - message_id::int * interval '1 day'")
    monkeypatch.setattr(consuming, "PRUNE_CHANCE", 1)

    ship(0)

    assert set(ConsumedMessage.objects.values_list("message_id", flat=True)) == {"0", "29"}


@pytest.mark.parametrize("message_id", [None, "", True, b"a", "a" * 256, "a\x00", {}], ids=name_of)
def test_invalid_message_id_is_rejected_before_any_sql(message_id, django_assert_num_queries):
    with django_assert_num_queries(0), pytest.raises(ValueError, match="A message id must be"):
        ship(message_id)


async def coroutine(): ...


def generator():
    yield


@pytest.mark.parametrize("function", [coroutine, generator])
def test_coroutines_and_generators_are_rejected(function):
    with pytest.raises(TypeError, match="Decorate a plain function"):
        consume_once("a")(function)


def test_bare_decorator_error_shows_the_usage():
    handle = consume_once(lambda message: None)

    with pytest.raises(TypeError, match="requires a message id"):
        handle({"order": 7})
