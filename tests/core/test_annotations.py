"""An alias or a ``NewType`` converts an argument like the type that it stands for."""

import sys
from datetime import date
from decimal import Decimal
from types import ModuleType
from uuid import UUID

import pytest

from django_pgqueue.core.annotations import expects_date, expects_text, with_annotated_types

# UUID is missing, as if it were imported for type checkers only.
DEFINITIONS = """
from collections.abc import Callable, Sequence
from datetime import date
from typing import Annotated, Literal, NewType, Optional
lazy from decimal import Decimal

type Money = Decimal
type Price = Annotated[Money, "net"]
type Quoted = list["date"]
type Key = UUID
type Keyed[T] = dict[T, UUID | None]
type Same[T] = T
type Maybe[T] = T | None
type Many[T] = Sequence[T]
type Swapped[V, K] = dict[K, V]
type Postcode = str
type Kind = Literal["1", "2"]
type Either = date | str
type Json = str | list[Json] | dict[str, Json]
type Loop = Loop
type Orders = list[Order]
type Hook = Callable[[int], Money]
Birthday = NewType("Birthday", NewType("Day", date))
"""
TEXT, DAY = "2030-05-17", date(2030, 5, 17)
KEY = UUID(int=7)


@pytest.fixture
def annotated(monkeypatch):
    """Return a function whose parameter *value* has this annotation."""

    def annotated(annotation):
        module = ModuleType("shop_annotations")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(f"{DEFINITIONS}\ndef function(value: {annotation}): ...", vars(module))
        return module.function

    return annotated


@pytest.mark.parametrize(
    ("annotation", "typed", "value"),
    [
        ("Money", "19.90", Decimal("19.90")),
        ("'Money'", "19.90", Decimal("19.90")),
        ("Price", "19.90", Decimal("19.90")),
        ("tuple[Price, ...]", ["2"], [Decimal(2)]),
        ("Quoted", [TEXT], [DAY]),
        ("Key", str(KEY), KEY),
        ("Keyed[str]", {"a": str(KEY), "b": None}, {"a": KEY, "b": None}),
        ("Same[date]", TEXT, DAY),
        ("Maybe[Maybe[date]]", TEXT, DAY),
        ("Many[Many[date]]", [[TEXT]], [[DAY]]),
        ("Swapped[Money, date]", {TEXT: "2"}, {TEXT: Decimal(2)}),
        ("dict[Orders, Birthday]", {"a": TEXT}, {"a": DAY}),
        ("Optional[Birthday]", TEXT, DAY),
    ],
    ids=str,
)
def test_a_value_is_converted_through_the_name(annotated, annotation, typed, value):
    converted = with_annotated_types(annotated(annotation), False, [typed], {"value": typed})

    assert repr(converted) == repr(([value], {"value": value}))


@pytest.mark.parametrize("annotation", ["Either", "Json", "Loop", "Orders", "Many", "Hook", "Kind", "Money | date"])
@pytest.mark.parametrize("typed", [TEXT, [TEXT]], ids=str)
def test_a_name_that_shows_no_single_type_converts_nothing(annotated, annotation, typed):
    assert with_annotated_types(annotated(annotation), False, [typed], {}) == ([typed], {})


def test_an_invalid_value_is_refused(annotated):
    with pytest.raises(ValueError, match=r"Argument 'value' of function\(\): '19,90' is not a valid decimal"):
        with_annotated_types(annotated("Money"), False, ["19,90"], {})


def test_text_and_dates_are_recognized_through_the_name(annotated):
    functions = {each: annotated(each) for each in ("Postcode", "Maybe[Postcode]", "Kind", "Birthday", "Either")}

    texts = [name for name, function in functions.items() if expects_text(function, "value", or_none=True)]
    dates = [name for name, function in functions.items() if expects_date(function, "value")]

    assert (texts, dates) == (["Postcode", "Maybe[Postcode]", "Kind"], ["Birthday"])
