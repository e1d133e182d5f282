"""What arrives for the values that the manual lists under "Values that change"."""

import enum
from collections import namedtuple
from http import HTTPMethod, HTTPStatus

import pytest
from django.db import models
from django.http import QueryDict
from django.utils.functional import lazystr
from django.utils.safestring import SafeString

from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import describe_value
from tests.support.repository.documents import DOCS, section

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("term", "value", "arrives_as"),
    [
        ("tuple", (1, 2), [1, 2]),
        ("named tuple", namedtuple("Point", "x y")(1, 2), [1, 2]),
        ("`TextChoices`", models.TextChoices("Mode", {"PREVIEW": "preview"}).PREVIEW, "preview"),
        ("`IntegerChoices`", models.IntegerChoices("Size", "SMALL").SMALL, 1),
        ("enum", HTTPMethod.GET, "GET"),
        ("enum", HTTPStatus.OK, 200),
        ("lazy", lazystr("text"), "text"),
        ("safe string", SafeString("<b>"), "<b>"),
        ("`bytes`", b"text", "text"),
        ("1e16", 1e16, 10**16),
        ("`QueryDict`", QueryDict("a=1&b=2"), {"a": "1", "b": "2"}),
    ],
)
def test_a_value_arrives_as_the_manual_says(term, value, arrives_as):
    describe_value.enqueue(value)

    [result] = run_jobs()

    assert result.return_value == describe_value.call(arrives_as)
    assert term in section(DOCS / "howto/enqueue.md", "Values that change")


def test_other_enums_are_refused():
    with pytest.raises(TypeError, match="Color"):
        describe_value.enqueue(enum.Enum("Color", "RED").RED)
