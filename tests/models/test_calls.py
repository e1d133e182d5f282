"""A job as a call: its format, and the secrets that it masks."""

import html
import json
import re
from base64 import b64encode, urlsafe_b64encode
from datetime import date, timedelta
from decimal import Decimal
from urllib.parse import quote, quote_plus
from uuid import UUID

import pytest
from django.views.debug import SafeExceptionReporterFilter, get_default_exception_reporter_filter

from django_pgqueue.core.errors import truncate
from django_pgqueue.core.secret_copies import CopyFinder
from django_pgqueue.models import Job
from django_pgqueue.models.calls import Call, call_of, with_json_text
from tests.support.app import admin_tasks
from tests.support.helpers import backend, run_sql
from tests.support.jobs import make_job


def call(name, *args, **kwargs):
    return Call(f"tests.support.app.admin_tasks.{name}", list(args), kwargs)


@pytest.mark.parametrize(
    ("made", "text"),
    [
        (call("send_receipt", 123), "send_receipt(order_id=123)"),
        (
            call("send_receipt", options={"a": [None, True]}, email="x", order_id=1),
            "send_receipt(order_id=1, email='x', options={'a': [None, True]})",
        ),
        (call("removed", 1, a=2), "removed(********, a=********)"),
        (call("send_receipt", "a\n\x1b\u202e", **{"b\n": 1}), r"send_receipt(order_id='a\n\x1b\u202e', b\x0a=1)"),
        (call("log_in", "ann", "hunter2", 3), "log_in(user='ann', password=********, 3)"),
        (call("log_in", password="hunter2", api_key=1), "log_in(password=********, api_key=********)"),
        (call("send_receipt", [{"a": {"Token": [1]}}]), "send_receipt(order_id=[{'a': {'Token': ********}}])"),
        (call("charge_card", 7, "4111"), "charge_card(order_id=7, card=********)"),
        (call("charge_card", order_id=7, card="4111"), "charge_card(order_id=7, card=********)"),
        (call("refund_card", 7, "4111"), "refund_card(order_id=7, card=********)"),
        (call("store_diagnosis", 1, 2, a=3), "store_diagnosis(patient=********, ********, a=********)"),
    ],
    ids=lambda value: "" if isinstance(value, Call) else value,
)
def test_call_is_one_line_with_names_and_without_secrets(made, text):
    assert str(made) == text


def test_long_value_leaves_room_for_the_others():
    text = call("send_receipt", list(range(100_000)), "ann@example.com").format(80)

    assert text == "send_receipt(order_id=[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, …, email='ann@example.com')"


def test_metadata_and_result_are_masked():
    made = Call("gone.task", [], {}, metadata={"tenant": "a", "auth": "b"}, return_value=[{"token": "c"}])

    assert (made.metadata, made.return_value) == ({"tenant": "a", "auth": "********"}, [{"token": "********"}])


def test_secrets_are_removed_from_text_however_they_are_quoted():
    secret = 'hün\nt"er'
    made = call("log_in", "anna", secret, token={"pin": 4711, "short": 1})

    text = made.scrub(f'anna: {secret} {secret!r} "h\\u00fcn\\nt\\"er" 4711, line 1')

    assert text == "anna: ******** '********' \"********\" ********, line 1"


class CardFilter(SafeExceptionReporterFilter):
    hidden_settings = re.compile("iban", re.IGNORECASE)


def test_project_chooses_the_pattern(settings, request):
    settings.DEFAULT_EXCEPTION_REPORTER_FILTER = f"{__name__}.CardFilter"
    get_default_exception_reporter_filter.cache_clear()
    request.addfinalizer(get_default_exception_reporter_filter.cache_clear)

    assert str(call("log_in", iban="DE02", author_id=7)) == "log_in(iban=********, author_id=7)"


@pytest.mark.django_db
def test_typed_values_are_readable():
    admin_tasks.book.enqueue(date(2026, 1, 2), Decimal("12.50"), [UUID(int=1), timedelta(hours=1)])

    assert str(call_of(Job.objects.get())) == (
        "book(day=2026-01-02, amount=12.50, reference=[00000000-0000-0000-0000-000000000001, 1:00:00])"
    )


@pytest.mark.django_db
@pytest.mark.parametrize("column", ["args", "kwargs", "arg_types", "metadata", "return_value", "return_types"])
def test_any_json_can_be_read(column):
    make_job(task_path=admin_tasks.log_in.module_path, args=["ann", "hunter2"], return_value="x")
    documents = ["null", "1", '"text"', "[[1], {}]", '{"a": [1]}', "9" * 5_000, "[" * 3_000 + "]" * 3_000]

    for document in documents:
        run_sql(f"UPDATE django_pgqueue_job SET {column} = %s", [document])
        text = str(call_of(with_json_text(Job.objects.all()).get()))

        assert text.startswith("log_in(")
        assert "hunter2" not in text


@pytest.mark.django_db
def test_large_values_are_not_loaded(django_assert_num_queries):
    make_job(args=list(range(1_000)), kwargs={"b": 1})

    with django_assert_num_queries(1):
        made = call_of(with_json_text(Job.objects.all(), max_bytes=100).get())

    assert (str(made), made.is_complete) == ("add(…, b=1)", False)


SECRET = "tiger lily+/9Q==ü<0123456789abcdefghij>"


@pytest.mark.parametrize(
    "encode",
    [
        *(quote, quote_plus, html.escape, json.dumps),
        lambda text: quote(quote(text, safe="")),
        lambda text: repr(text.encode()),
        lambda text: text.encode().hex(),
        *(lambda text, user=user: b64encode(f"{user}:{text}".encode()).decode() for user in ("", "a", "ab")),
        lambda text: urlsafe_b64encode(text.encode()).decode(),
        *(lambda text, size=size: text[:size] for size in (4, 11, 12, 20)),
        lambda text: f"{text[:9]}...{text[-9:]} and more",
        lambda text: f"{text[5:25]} and more",
        lambda text: " ".join(truncate(f"{'.' * 20}{text}{'-' * 500}{text}{'.' * 37}", 100).split()),
    ],
)
def test_encoded_and_truncated_secrets_are_removed(encode):
    text = call("log_in", "ann", SECRET).scrub(f"no: {encode(SECRET)}")

    left = re.sub(r"\[… .* …\]|and more|[.*]", " ", text.removeprefix("no: "))
    assert "********" in text and not re.search(r"\S{6}", left), text


def test_ends_of_a_huge_secret_are_removed():
    secret = "".join(map(str, range(20_000)))

    assert not re.search(r"\d{4}", call("log_in", "ann", secret).scrub(truncate(secret, 2_000)).partition("[")[0])
    assert call("log_in", "ann", secret).scrub(f"({secret})") == "(********)"


def test_text_that_only_resembles_a_secret_is_kept():
    text = "tiger is not a lily, see https://example.org/"

    assert call("log_in", "ann", SECRET, api_url="https://hooks.test/1").scrub(text) == text


def test_project_lists_harmless_names(settings):
    settings.TASKS = {"default": backend(UNMASKED_NAMES=["author_id", "capital", "card"])}

    assert str(call("log_in", [{"capital": 1}], author_id=7, author=8)) == (
        "log_in(user=[{'capital': 1}], author_id=7, author=********)"
    )
    assert str(call("charge_card", 7, "4111")) == "charge_card(order_id=7, card=********)"


def test_a_short_line_scrubs_only_the_strings_that_it_shows(monkeypatch):
    texts, replace = [], CopyFinder.replace
    monkeypatch.setattr(CopyFinder, "replace", lambda self, text, mask: texts.append(text) or replace(self, text, mask))
    records = [{"key": f"secret-{number}", "title": f"copy of secret-{number}"} for number in range(300)]

    line = call("send_receipt", records).format(100)

    assert "secret" not in line and "copy of ********" in line
    assert len(texts) <= 3


@pytest.mark.parametrize("secret", ["abcd", "eleven-char", "a longer secret", pytest.param("xyz" * 3_000, id="huge")])
def test_the_index_finds_the_same_copies_as_the_search_without_it(secret):
    texts = [f"a {part} b" for size in range(3, 14) for part in (f"{secret[:size]}…", f"…{secret[-size:]}")]
    indexed = CopyFinder([secret])
    indexed.replace("-" * 1_000, "*")

    assert [indexed.replace(text, "*") for text in texts] == [CopyFinder([secret]).replace(text, "*") for text in texts]
    assert all(secret[:4] not in indexed.replace(text, "*") for text in texts)
