"""Which arguments and results are accepted, how they round-trip, and how invalid ones are reported."""

import datetime
import functools
import json
from collections import OrderedDict, UserDict, UserList, deque, namedtuple
from decimal import Decimal
from enum import Enum, IntEnum
from types import MappingProxyType
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from django.contrib.auth.models import Group
from django.db import models
from django.utils.safestring import mark_safe
from django.utils.text import format_lazy
from django.utils.translation import gettext_lazy, override
from django.views.decorators.debug import sensitive_variables

from django_pgqueue.core.serialization import (
    MAX_DEPTH,
    MAX_JSON_BYTES,
    decode_call,
    encode_call,
    encode_result,
    encode_return_value,
    parse_like,
)


def anything(*args, **kwargs):
    """Accepts any call."""


def order(number, *, note=""):
    """Has named parameters."""


def with_keyword(number, *, size):
    """Has a required keyword-only parameter."""


def with_context(context, number):
    """Takes a context."""


class Color(models.TextChoices):
    RED = "red"


class Size(IntEnum):
    LARGE = 3


class Plain(Enum):
    ONE = 1


Pair = namedtuple("Pair", "left right")


def round_trip(*args, **kwargs):
    return decode_call(*encode_call(anything, False, args, kwargs))


def nested(levels, innermost="x"):
    value = innermost
    for _ in range(levels):
        value = [value]
    return value


@pytest.mark.parametrize(
    "value",
    [
        None,
        True,
        False,
        0,
        -1,
        2**63,
        -(2**9_000),
        0.1,
        -2.5e-300,
        "",
        "plain",
        "🐟 עברית \u202e \x01 \x7f \u2028 \ufffe \U0010ffff",
        [],
        {},
        [1, [2, [3]], {"a": None}],
        {"": 1, "🐟": {"b": [True]}},
    ],
    ids=lambda value: f"{value!r:.20}",
)
def test_json_values_round_trip_with_their_type(value):
    args, kwargs = round_trip(value, inside=[{"deeper": value}], name=value)

    assert args == [value]
    assert kwargs == {"inside": [{"deeper": value}], "name": value}
    assert type(args[0]) is type(value)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((1, 2), [1, 2]),
        (Pair(1, (2,)), [1, [2]]),
        (range(3), [0, 1, 2]),
        (deque(["a"]), ["a"]),
        (UserList([1]), [1]),
        (OrderedDict(a=1), {"a": 1}),
        (MappingProxyType({"a": (1,)}), {"a": [1]}),
        (UserDict(a=1), {"a": 1}),
        (b"caf\xc3\xa9", "café"),
        (bytearray(b"\x01\x02"), [1, 2]),
        (Color.RED, "red"),
        (Size.LARGE, 3),
        (mark_safe("<b>"), "<b>"),
        ({Color.RED: Color.RED}, {"red": "red"}),
        (gettext_lazy("Yes"), "Yes"),
        (format_lazy("{}!", gettext_lazy("Yes")), "Yes!"),
        ([{gettext_lazy("Yes"): (gettext_lazy("No"),)}], [{"Yes": ["No"]}]),
    ],
    ids=lambda value: f"{value!r:.30}",
)
def test_json_like_values_become_plain_types(value, expected):
    args, _ = round_trip(value)

    assert args == [expected]
    assert type(args[0]) is type(expected)


def test_lazy_translation_is_stored_in_the_active_language():
    with override("de"):
        assert encode_result([gettext_lazy("Yes")]) == '["Ja"]'


UNKNOWN_TYPES = [
    uuid4(),
    Decimal("1.5"),
    datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC),
    datetime.date(2026, 1, 1),
    datetime.time(12),
    datetime.timedelta(1),
    {1, 2},
    frozenset(),
    Group(name="a row"),
    Group.objects.none(),
    Plain.ONE,
    1j,
    object(),
    (n for n in range(2)),
    {}.items(),
    anything,
    ValueError("an error"),
]


@pytest.mark.parametrize("value", UNKNOWN_TYPES, ids=lambda value: type(value).__name__)
@pytest.mark.parametrize(
    "wrap", [lambda v: v, lambda v: [[v]], lambda v: {"key": (v,)}], ids=["itself", "in lists", "in a mapping"]
)
def test_unsupported_type_error_names_the_argument(value, wrap):
    with pytest.raises(TypeError, match=rf"^Argument 'number' of order\(\) contains a .*{type(value).__name__}, which"):
        encode_call(order, False, [wrap(value)], {})
    with pytest.raises(TypeError, match=rf"^Argument 'note' of order\(\) contains a .*{type(value).__name__}, which"):
        encode_call(order, False, [1], {"note": wrap(value)})
    with pytest.raises(TypeError, match=rf"^The return value contains a .*{type(value).__name__}, which"):
        encode_result(wrap(value))


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("a\x00b", "NUL"),
        (b"a\x00b", "NUL"),
        ("\ud800", "surrogate"),
        ("\udcff", "surrogate"),
        ("\udc00\ud800", "surrogate"),
        (b"\xff", "not valid UTF-8"),
        (b"\xed\xa0\x80", "not valid UTF-8"),
        (float("nan"), "nan"),
        (float("inf"), "inf"),
        (float("-inf"), "-inf"),
        (2**10_001, "more than 10,000 bits"),
        ({"k\x00": 1}, "NUL"),
        ({"\ud800": 1}, "surrogate"),
        (nested(MAX_DEPTH + 1), "levels deep"),
        (nested(100_000), "levels deep"),
    ],
    ids=lambda value: f"{value!r:.20}" if not isinstance(value, list) else "deep",
)
def test_unstorable_value_error_names_the_argument(value, reason):
    with pytest.raises(ValueError, match=rf"^Argument 'number' of order\(\) .*{reason}"):
        encode_call(order, False, [value], {})
    with pytest.raises(ValueError, match=rf"^Argument 'note' of order\(\) .*{reason}"):
        encode_call(order, False, [1], {"note": [value] if not isinstance(value, list) else value})
    with pytest.raises(ValueError, match=rf"^The return value .*{reason}"):
        encode_result(value)


@pytest.mark.parametrize("key", [1, None, True, 1.5, b"k", (1, 2), Plain.ONE, Size.LARGE], ids=repr)
def test_non_string_key_is_rejected(key):
    with pytest.raises(TypeError, match=r"^Argument 'number' of order\(\) has the key .*must be strings"):
        encode_call(order, False, [{"outer": {key: 1}}], {})


def test_circular_list_is_rejected():
    circular: list = []
    circular += [circular, circular]

    with pytest.raises(ValueError, match="levels deep"):
        encode_call(order, False, [circular], {})


def test_maximum_depth_is_accepted():
    args, _ = round_trip(nested(MAX_DEPTH))

    assert args == [nested(MAX_DEPTH)]


def test_arguments_may_be_as_large_as_the_limit_and_no_larger():
    overhead = len('[""]{}')
    largest = "x" * (MAX_JSON_BYTES - overhead)

    encode_call(order, False, [largest], {})
    with pytest.raises(
        ValueError, match=r"arguments of order\(\) take 1,048,577 bytes .* more than the limit of 1,048,576"
    ):
        encode_call(order, False, [largest + "x"], {})


def test_size_is_measured_in_utf_8_bytes():
    with pytest.raises(ValueError, match="bytes as JSON"):
        encode_call(order, False, ["🐟" * (MAX_JSON_BYTES // 4)], {})


def test_a_result_may_be_as_large_as_the_limit_and_no_larger():
    largest = "x" * (MAX_JSON_BYTES - len('""'))

    encode_result(largest)
    with pytest.raises(ValueError, match=r"return value takes 1,048,577 bytes .* more than the limit of 1,048,576"):
        encode_result(largest + "x")


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ([], {}, "missing a required argument: 'number'"),
        ([1, 2], {}, "too many positional arguments"),
        ([1], {"number": 2}, "multiple values for argument 'number'"),
        ([1], {"size": 2}, "unexpected keyword argument 'size'"),
    ],
)
def test_call_must_match_the_signature(args, kwargs, message):
    with pytest.raises(TypeError, match=rf"^order\(\) cannot be called with these arguments: .*{message}"):
        encode_call(order, False, args, kwargs)


def test_required_keyword_must_be_passed():
    assert encode_call(with_keyword, False, [5], {"size": 1}) == ("[5]", '{"size": 1}', None)
    with pytest.raises(TypeError, match=r"missing a required .*argument: 'size'"):
        encode_call(with_keyword, False, [5], {})


def test_the_context_is_not_an_argument_of_the_call():
    assert encode_call(with_context, True, [5], {}) == ("[5]", "{}", None)
    with pytest.raises(TypeError, match="too many positional"):
        encode_call(with_context, True, [5, 6], {})
    with pytest.raises(TypeError, match="multiple values for argument 'context'"):
        encode_call(with_context, True, [5], {"context": 1})
    with pytest.raises(TypeError, match=r"^Argument 'number' "):
        encode_call(with_context, True, [object()], {})


def test_signature_of_the_wrapper_applies():
    @functools.wraps(order)
    def wrapper(*args, **kwargs):
        """Accepts more arguments than the wrapped function."""

    assert encode_call(wrapper, False, [1, 2, 3], {"more": 4}) == ("[1, 2, 3]", '{"more": 4}', None)


def test_unnamed_argument_is_reported_by_position():
    with pytest.raises(TypeError, match=r"^Argument 2 of anything\(\) contains a value of type set"):
        encode_call(anything, False, [1, set()], {})


@pytest.mark.parametrize("name", ["k\x00", "\ud800"], ids=ascii)
def test_unstorable_keyword_is_rejected(name):
    with pytest.raises(ValueError, match=r"^The name of an argument of anything\(\) contains"):
        encode_call(anything, False, [], {name: 1})


@pytest.mark.parametrize("name", ["self", "args", "kwargs", "function", "task", "context", "priority"])
def test_no_keyword_is_reserved(name):
    assert round_trip(**{name: 1}) == ([], {name: 1})


def test_none_result_is_not_stored():
    assert encode_result(None) is None


@pytest.mark.parametrize("value", [0, "", [], {}, False])
def test_falsy_result_is_stored(value):
    assert json.loads(encode_result(value)) == value


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [("null", "{}"), ('"x"', "{}"), ('{"a": 1}', "{}"), ("[]", "[]"), ("[]", "null"), ("7", "{}"), ("[]", '"x"')],
)
def test_stored_arguments_of_the_wrong_type_are_rejected(args, kwargs):
    with pytest.raises(ValueError, match="stored arguments are invalid"):
        decode_call(args, kwargs)


@pytest.mark.parametrize("args", ["[" * 500 + "]" * 500, "[" * 200_000 + "]" * 200_000, "[" + "9" * 5_000 + "]"])
def test_stored_arguments_beyond_the_limits_are_rejected(args):
    with pytest.raises(ValueError):
        decode_call(args, "{}")


def test_sensitive_variables_does_not_hide_the_signature():
    with pytest.raises(TypeError, match="size"):
        encode_call(sensitive_variables("size")(with_keyword), False, [5], {})


@pytest.mark.parametrize(
    ("zone", "text", "expected"),
    [
        ("Europe/Berlin", "10:00", "Europe/Berlin"),
        ("Europe/Berlin", "10:00+05:00", "UTC+05:00"),
        ("Etc/GMT-5", "10:00+05:00", "Etc/GMT-5"),
    ],
)
def test_an_edited_time_keeps_its_zone_unless_it_has_another_offset(zone, text, expected):
    edited = parse_like(datetime.time(9, tzinfo=ZoneInfo(zone)), text)

    assert (edited.hour, str(edited.tzinfo)) == (10, expected)


class Missing(datetime.datetime):
    """Like ``pandas.NaT``."""

    __hash__ = datetime.datetime.__hash__

    def __ne__(self, other):
        return True


class Precise(datetime.datetime):
    nanosecond = 1


class Distant(datetime.date):
    year = 12_030


class PreciseDuration(datetime.timedelta):
    nanoseconds = 1


class Absolute(datetime.timedelta):
    def total_seconds(self):
        return abs(super().total_seconds())


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (Missing(1, 1, 1), "Use None instead"),
        (Distant(1970, 1, 1), "cannot represent"),
        (Absolute(-1), "cannot represent"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_a_subclass_that_would_arrive_as_another_value_is_refused(value, reason):
    with pytest.raises(ValueError, match=reason):
        encode_call(lambda row: None, False, [{"ends": value}], {}, typed=True)
    with pytest.raises(ValueError, match=reason):
        encode_return_value([value], typed=True)


@pytest.mark.parametrize(
    ("value", "stored"), [(Precise(2030, 5, 17), "2030-05-17T00:00:00"), (PreciseDuration(1), "P1DT00H00M00S")], ids=str
)
def test_nanoseconds_are_discarded_with_a_warning(value, stored):
    with pytest.warns(RuntimeWarning, match="nanoseconds of a value are discarded"):
        text, _ = encode_return_value(value, typed=True)

    assert json.loads(text) == stored


def test_a_numpy_value_is_refused_with_its_remedy():
    with pytest.raises(TypeError, match=r"type bool, .* NumPy's values with tolist"):
        encode_return_value(type("bool", (), {"__module__": "numpy"})(), typed=True)


def test_a_subclass_that_arrives_intact_is_accepted():
    values = [Absolute(1), type("Frozen", (datetime.datetime,), {})(2030, 5, 17), Decimal("NaN")]

    text, _ = encode_return_value(values, typed=True)

    assert json.loads(text) == ["P1DT00H00M00S", "2030-05-17T00:00:00", "NaN"]
