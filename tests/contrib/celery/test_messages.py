"""How a Celery message is stored, copied and described."""

import base64
import json
from dataclasses import replace
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import pytest
from kombu.utils import json as kombu_json

from django_pgqueue.contrib.celery.messages import JSON, Message, describe, expiry_of

NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)
PROPERTIES = {"delivery_info": {"routing_key": "celery"}, "correlation_id": "1", "expiration": "9", "priority": 3}


def message_with(args=(), kwargs=None, embed=None, content_type=JSON, **headers):
    body = kombu_json.dumps([args, kwargs or {}, embed]).encode()
    return Message("celery", body, content_type, "utf-8", {"id": "1", "task": "a", **headers}, PROPERTIES)


@pytest.mark.parametrize("value", [UUID(int=7), Decimal("1.50"), date(2030, 1, 2), NOON, time(9)], ids=str)
def test_a_typed_value_is_an_argument_of_the_job(app, value):
    message = message_with([value], {"a": {"b": [value]}})

    stored = message.to_stored(app)

    assert (stored.args, stored.kwargs) == ([value], {"a": {"b": [value]}})
    assert Message.from_stored(*stored) == message


@pytest.mark.parametrize("text", ["many", "1_0"])
def test_a_tagged_value_that_would_change_stays_as_it_was_sent(app, text):
    tagged = {"__type__": "decimal", "__value__": text}

    assert message_with([tagged]).to_stored(app).args == [tagged]


@pytest.mark.parametrize(
    ("value", "is_editable"),
    [("é", True), (1e15, True), (1e16, False), (-1e20, False), ({"\0": 1}, False), ({"a": "\0"}, False)],
    ids=ascii,
)
def test_only_what_jsonb_would_change_is_kept_in_the_envelope(app, value, is_editable):
    assert ("body" not in json.loads(message_with([value]).to_stored(app).envelope)) == is_editable


def test_deeply_nested_arguments_are_only_described(app):
    message = message_with(json.loads("[" * 200 + "]" * 200))

    stored = message.to_stored(app)

    assert isinstance(stored.args[0][0][0][0], str) and Message.from_stored(*stored) == message


def test_an_edit_can_add_keys_and_shows_in_celerys_log(app):
    envelope = message_with([1], {"b": 2}, argsrepr="old", kwargsrepr="old").to_stored(app).envelope

    edited = Message.from_stored([{"a": 1}], {"b": 2, "c": 3}, envelope)

    assert json.loads(edited.body) == [[{"a": 1}], {"b": 2, "c": 3}, None]
    assert (edited.headers["argsrepr"], edited.headers["kwargsrepr"]) == ("({'a': 1},)", "{'b': 2, 'c': 3}")


def test_the_digest_of_a_call_is_that_of_earlier_releases(app):
    """Otherwise their waiting jobs would count as edited."""
    envelope = message_with([1], {"b": 2, "a": 3}).to_stored(app).envelope

    assert json.loads(envelope)["digest"] == "c53a1ae53a939a8c"


def test_a_body_of_another_serializer_is_kept_even_if_it_looks_like_json(app):
    message = replace(message_with(content_type="application/x-signed"), body=b"[[1],{},null]")

    assert Message.from_stored(*message.to_stored(app)) == message


@pytest.mark.parametrize("headers", [{"id": "1"}, {"task": "a"}], ids=str)
def test_a_message_needs_an_id_and_a_task(app, headers):
    stored = Message("celery", b"[[], {}, null]", JSON, "utf-8", headers, PROPERTIES).to_stored(app)

    with pytest.raises(ValueError, match="accepts only Celery tasks"):
        Message.from_published("celery", {"headers": headers, "body": b""})
    with pytest.raises(ValueError, match="message is invalid"):
        Message.from_stored(*stored)


@pytest.mark.parametrize("embed", [None, {"chain": ["next"]}])
def test_a_new_call_leaves_the_workflow_and_the_deadlines_behind(app, embed):
    cleared = ["parent_id", "group", "group_index", "eta", "expires"]
    original = message_with([1], {"b": 2}, embed, root_id="0", retries=2, tenant="a", **dict.fromkeys(cleared, "old"))

    new = original.as_new_call(app)

    kept = {"task": "a", "tenant": "a"}
    assert new.id != original.id
    assert new.headers == {"id": new.id, "root_id": new.id, "retries": 0, **kept, **dict.fromkeys(cleared)}
    assert new.properties == PROPERTIES | {"correlation_id": new.id, "expiration": None}
    assert json.loads(new.body.decode()) == [[1], {"b": 2}, {"chain": None} if embed else {}]


def test_times_without_an_offset_are_in_utc(app):
    message = message_with(eta="2030-01-02T12:00", expires="2030-01-02T12:00")

    assert (message.eta, expiry_of(message.to_stored(app).envelope)) == (NOON, NOON)


@pytest.mark.parametrize("envelope", [None, "", "{}"])
def test_an_invalid_envelope_has_no_expiry(envelope):
    assert expiry_of(envelope) is None


@pytest.mark.parametrize(("limits", "seconds"), [(None, None), ([0, 5], None), ([9, 5], 9)])
def test_the_time_limit_is_the_hard_one(limits, seconds):
    assert message_with(timelimit=limits).time_limit == seconds


def test_only_a_workflow_leads_to_a_task():
    step = {"options": {"task_id": "7"}}

    assert message_with(embed={"chain": [step]}).leads_to("7")
    assert message_with([step], task="celery.chord_unlock").leads_to("7")
    assert not message_with([step]).leads_to("7")
    assert not message_with(embed={"chain": [step]}, content_type="application/x-yaml").leads_to("7")


def test_a_listed_message_has_the_fields_of_one_in_redis():
    message = message_with([1])

    assert json.loads(message.to_redis(NOON)) == {
        "body": base64.b64encode(message.body).decode(),
        "content-encoding": "utf-8",
        "content-type": JSON,
        "headers": message.headers,
        "properties": PROPERTIES | {"body_encoding": "base64"},
        "created": NOON.timestamp(),
    }


def test_a_description_is_short_json():
    circular = {}
    circular["a"] = circular

    assert describe((None, True, 1, 1.5, "a", float("nan"))) == [None, True, 1, 1.5, "a", "nan"]
    assert [len(describe(each)) for each in (list(range(99)), dict.fromkeys(range(99)))] == [20, 20]
    assert isinstance(describe(circular)["a"]["a"]["a"]["a"], str)
