"""Quoting a long secret for URLs is slow, so most of it is quoted only for a text that could contain it."""

from random import Random
from urllib.parse import quote, quote_plus

import pytest

from django_pgqueue.core import secret_copies
from django_pgqueue.core.errors import MAX_LINE_CHARS, truncate
from django_pgqueue.core.secret_copies import CopyFinder


def document(chars):
    return "".join(Random(chars).choices('abcdefghijklmnopqrstuvwxyz0123456789 /"', k=chars))


def test_the_work_for_a_short_text_does_not_grow_with_the_secret(monkeypatch):
    quoted_bytes = []

    def counting_quote(data, *args, **kwargs):
        quoted_bytes[-1] += len(data)
        return quote(data, *args, **kwargs)

    monkeypatch.setattr(secret_copies, "quote", counting_quote)
    for chars in (10_000, 100_000):
        quoted_bytes.append(0)
        assert CopyFinder([document(chars)]).replace("ValueError: no", "*") == "ValueError: no"

    assert quoted_bytes[1] < 1.1 * quoted_bytes[0]


@pytest.mark.parametrize("encode", [quote, quote_plus, lambda text: quote(quote(text, safe=""))])
@pytest.mark.parametrize("chars", [2 * MAX_LINE_CHARS, 2 * MAX_LINE_CHARS + 1, 5 * MAX_LINE_CHARS])
def test_whole_and_truncated_copies_are_masked(encode, chars):
    secret = document(chars)
    finder = CopyFinder([secret])

    truncated = finder.replace(truncate(encode(secret), 2_000), "*")
    whole = finder.replace(f"sent <{encode(secret)}>", "*")

    assert truncated.startswith("*") and truncated.endswith("*") and len(truncated) < 50
    assert whole == "sent <*>"
