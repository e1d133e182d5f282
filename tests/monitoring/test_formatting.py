"""Counts and durations as the admin, problem messages and commands show them."""

import pytest
from django.utils import translation

from django_pgqueue.core.formatting import capped, format_count, format_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-0.2, "0 s"),
        (0.00001, "0 s"),
        (0.003, "0.003 s"),
        (0.256, "0.26 s"),
        (3.0, "3 s"),
        (9.99, "10 s"),
        (90.2, "90 s"),
        (179, "2 min"),
        (7_199, "119 min"),
        (7_200, "2 h"),
        (172_800, "2 days"),
    ],
)
@pytest.mark.parametrize("language", ["en", None])
def test_duration_uses_largest_unit_that_fits_twice(language, seconds, text):
    with translation.override(language):
        assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("language", "texts"), [("en", ("10,000+", "0.5 s")), ("de", ("10.000+", "0,5 s")), (None, ("10,000+", "0.5 s"))]
)
def test_numbers_are_localized(language, texts):
    with translation.override(language):
        assert (format_count(capped(10_000, 10_000)), format_duration(0.5)) == texts
