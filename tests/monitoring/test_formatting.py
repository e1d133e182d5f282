"""Counts and durations as the admin, problem messages and commands show them."""

import pytest
from django.utils import translation

from django_pgqueue.core.formatting import capped, format_count, format_duration, format_quantile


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


def test_quantiles_are_not_rounded(in_english):
    texts = [format_quantile(seconds) for seconds in (None, 0.001, 0.0012, 0.035, 3.5, 108, 150, 9_000, float("inf"))]

    assert texts == ["", "< 1 ms", "1.2 ms", "35 ms", "3.5 s", "108 s", "2.5 min", "2.5 h", "> 4 h"]


@pytest.mark.parametrize(
    ("language", "texts"), [("en", ("10,000+", "0.5 s")), ("de", ("10.000+", "0,5 s")), (None, ("10,000+", "0.5 s"))]
)
def test_numbers_are_localized(language, texts):
    with translation.override(language):
        assert (format_count(capped(10_000, 10_000)), format_duration(0.5)) == texts
