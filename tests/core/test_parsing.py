"""The parsers for values as people type them."""

import json
import math
from datetime import UTC, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from zoneinfo import ZoneInfo

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Quota, task
from django_pgqueue.core.parsing import (
    MEGABYTE,
    did_you_mean,
    parse_boolean,
    parse_duration,
    parse_integer,
    parse_json,
    parse_queue_names,
    parse_rate,
    parse_size,
    parse_status,
    parse_time_zone,
)
from tests.support.app import tasks
from tests.support.helpers import name_of

ACCEPTED = {
    parse_duration: {
        5400: [5400, 5400.0, Decimal(5400), timedelta(minutes=90), "5400", " 90m\n", "1h30m", "1H 30M", "1.5h"],
        5401: ["1 hour, 30 minutes and 1 second", "1:30:01", "PT1H30M1S"],
        7200: ["2 hours", "2hrs"],
        604_800: ["1w", "7 days", "7 days, 0:00:00"],
        0.5: ["500ms", ".5s", "0.5", Fraction(1, 2)],
        0: [0, "0s"],
    },
    parse_rate: {
        (10, 1): ["10/s", "10/S", "10 / sec"],
        (10, 60): ["10/m", "10/min", "10 per minute"],
        (100, 3600): ["100/hour"],
        (5, 10): ["5/10s", "5 per 10 seconds"],
    },
    parse_size: {512 * MEGABYTE: ["512M", "512 MB", "512MiB", "512Mi", "0.5g"], 512: [512, "512", "512B"]},
    parse_integer: {30: [30, "30", " 30\n"]},
    parse_boolean: {True: [True, 1, "1", "True", "YES", "on"], False: [False, 0, "0", "False", "no", "OFF"]},
    parse_status: {"failed": ["failed", "FAILED"], "cancelled": ["Canceled"], "done": ["SUCCESSFUL"]},
    parse_time_zone: {
        "UTC": ["UTC", "utc", UTC, ZoneInfo("UTC")],
        "Europe/Berlin": ["Europe/Berlin", " europe/berlin", ZoneInfo("Europe/Berlin")],
    },
}
REFUSED = {
    parse_duration: [
        *("6M", "1 month", "1h30", "1:30", "1,5h", "h", "-5m", "5m ago", "PT", "nan", "inf", "9" * 90 + "w"),
        *("9" * 50 + ":00:00", -1, math.nan, math.inf, 10**400, Decimal("snan"), True, b"5"),
    ],
    parse_rate: ["10", "0/s", "10/0s", "1.5/s", "10/", "10/30", "/s", "10/month", "-1/s", 10],
    parse_size: ["M", "512X", "-1M", "1.5", "0", 0, 1.5, True],
    parse_integer: ["1.5", "thirty", "-1", 1.5, True, "9" * 5000],
    parse_boolean: ["maybe", 2, 0.5],
    parse_status: ["broken"],
    parse_time_zone: ["Mars/Base", "../etc/passwd", "Europe", "a\0b", timezone(timedelta(hours=1))],
}


@pytest.mark.parametrize("parse", ACCEPTED, ids=name_of)
def test_ordinary_spellings_are_accepted(parse):
    for expected, spellings in ACCEPTED[parse].items():
        assert [parse(spelling) for spelling in spellings] == [expected] * len(spellings)


@pytest.mark.parametrize("parse", REFUSED, ids=name_of)
def test_error_names_the_option_and_the_value(parse):
    for value in (*REFUSED[parse], "", None, [1]):
        with pytest.raises(ValueError, match=r"^--flag must be ") as raised:
            parse(value, "--flag")

        assert f", not {value!r:.80}." in str(raised.value)


def test_error_names_the_range():
    with pytest.raises(ValueError, match=r"^grace must be from 0\.5 to 86400 seconds, not '2d'\.$"):
        parse_duration("2d", "grace", minimum=0.5, maximum=86_400)


def test_size_without_a_suffix_counts_in_the_given_unit():
    assert parse_size("512", unit=MEGABYTE) == parse_size("512M", unit=MEGABYTE) == 512 * MEGABYTE


@pytest.mark.parametrize(("typed", "meant"), [("new york", "America/New_York"), ("Europe/Berln", "Europe/Berlin")])
def test_unknown_time_zone_gets_a_suggestion(typed, meant):
    with pytest.raises(ValueError, match=f"Did you mean '{meant}'"):
        parse_time_zone(typed)


def test_json_may_have_a_bom_and_any_text_in_strings():
    value = {"quote": "“hi”", "brackets": '\\"' + "[" * 200}

    assert parse_json("\ufeff" + json.dumps(value, ensure_ascii=False), kind=dict) == value


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{\n  "a": “b”}', "Expecting value: line 2 column 8"),
        ("{'a': 1}", "enclosed in double quotes: line 1 column 2"),
        ('{"a": True}', "Expecting value: line 1 column 7"),
        ("", "Expecting value: line 1 column 1"),
        ("[]", "must be a JSON object"),
        ("9" * 5000, "has a number with too many digits"),
    ],
    ids=lambda text: text[:20],
)
def test_json_error_names_cause_and_position(text, message):
    with pytest.raises(ValueError, match=r"^--kwargs ") as raised:
        parse_json(text, "--kwargs", kind=dict)

    assert message in str(raised.value)


def test_deep_json_is_refused():
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json('{"a": [' * 1_000_000)


@pytest.mark.parametrize(
    ("values", "declared", "names"),
    [
        (["a,b"], [], ["a", "b", "a,b"]),
        (["a, b,", "a"], ["a", "b"], ["a", "b"]),
        (["a,b"], ["a", "b", "a,b"], ["a,b"]),
        ([" a", ","], [], [" a", ","]),
    ],
)
def test_queue_lists(values, declared, names):
    assert parse_queue_names(values, declared) == names


def test_suggestion_is_the_nearest_name_if_any_is_near():
    assert did_you_mean("EMIAL", {"default", "email"}) == " Did you mean 'email'?"
    assert did_you_mean("reports", {"default", "email"}) == ""


@pytest.mark.parametrize(("rate", "whole"), [("475.0/m", "475/m"), ("9.5 per day", "9/day"), ("0.3/s", "1/4s")])
def test_a_rate_with_a_decimal_point_suggests_one_that_is_no_faster(rate, whole):
    with pytest.raises(InvalidTask, match=f"whole number.*'{whole}'"):
        task(tasks.add.func, rate_limit=rate)
    with pytest.raises(ValueError, match=f"whole number.*'{whole}'"):
        Quota("api", rate)
