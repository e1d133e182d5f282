"""
Find the arguments that a task's annotations exclude, such as the string ``"false"`` for a ``bool``.

Only plain annotations count: a type in EXPECTED, which may be optional or in a list or dictionary. A union of several
types, or a decorator that may change the value, allows anything. `annotations.convert` reports an invalid date or the
like.

Where no annotation applies, a boolean that an edit replaces counts as one: text such as ``"false"`` would be true.
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from types import NoneType
from typing import Any, get_args, get_origin
from uuid import UUID

from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from .annotations import annotation_of, defaults_to_none, union_members

# What to type for each annotation.
EXPECTED = {
    bool: _("true or false, in lowercase and without quotes"),
    int: _("a whole number, without quotes"),
    float: _("a number, without quotes"),
    str: _("text in double quotes"),
    list: _("a list in square brackets"),
    dict: _("a dictionary in curly braces"),
    Decimal: _("a finite number, such as 19.90"),
    UUID: _('a UUID, such as "6f1c2a9e-7b34-4d58-9a10-c3e5f7a9b2d4"'),
    date: _('a date, such as "2030-01-31"'),
    datetime: _('a date and time, such as "2030-01-31 18:00"'),
    time: _('a time, such as "18:00"'),
    timedelta: _('a duration, such as "1h30m"'),
}
ACCEPTED: dict[type, Any] = {int: int, float: int | float, list: list | tuple, dict: Mapping}


def misfit(function: Callable[..., Any] | None, name: str, value: Any, old: Any = None) -> str:
    """
    Return a sentence that says what the parameter *name* takes instead of *value*, or "" if that may fit.

    *old* is the value that it replaces. The sentence has no full stop, and doesn't quote either value, which
    may be secret.
    """
    if function is None or (value is None and defaults_to_none(function, name)):
        return ""
    hint = annotation_of(function, name)
    if (unmet := _unmet_type(value, hint)) is None:
        return _describe_boolean(name, old) if _replaces_boolean(value, old, hint) else ""
    kind, is_item = unmet
    values = {"name": repr(name), "expected": EXPECTED[kind]}
    if is_item:
        return gettext("An item of %(name)s is annotated to take %(expected)s") % values
    return gettext("%(name)s is annotated to take %(expected)s") % values


def _describe_boolean(name: str, old: Any) -> str:
    values = {"name": repr(name), "expected": EXPECTED[bool]}
    if isinstance(old, bool):
        return gettext("%(name)s is a boolean, so it takes %(expected)s") % values
    return gettext("An item of %(name)s is a boolean, so it takes %(expected)s") % values


def _replaces_boolean(value: Any, old: Any, hint: Any) -> bool:
    """Return whether *value* has something else where *old* has a boolean about which *hint* says nothing."""
    required = [each for each in union_members(hint) if each is not NoneType]
    if len(required) != 1 or value is None:
        return False
    if isinstance(old, bool):
        return required[0] is Any and not _fits(value, bool)
    pairs: Iterable[tuple[Any, Any]] = ()
    if isinstance(old, dict) and isinstance(value, Mapping):
        pairs = ((item, old.get(key)) for key, item in value.items())
    elif isinstance(old, list) and old and isinstance(value, list | tuple):
        # As in `edits`, an added item is compared with the last one. One that has only moved keeps its own type.
        items = ((item, old[min(index, len(old) - 1)]) for index, item in enumerate(value))
        pairs = ((item, old_item) for item, old_item in items if not isinstance(old_item, bool) or item not in old)
    item_hint = (get_args(required[0]) or [Any])[-1]
    return any(_replaces_boolean(item, old_item, item_hint) for item, old_item in pairs)


def _unmet_type(value: Any, hint: Any, is_item: bool = False) -> tuple[type, bool] | None:
    """Return the first type in *hint* that excludes its part of *value*, and whether that part is an item."""
    members = union_members(hint)
    required = [each for each in members if each is not NoneType]
    if len(required) != 1 or (value is None and NoneType in members):
        return None
    kind, item_hints = get_origin(required[0]) or required[0], get_args(required[0])
    if not isinstance(kind, type) or kind not in EXPECTED:
        return None
    if not _fits(value, kind):
        return kind, is_item
    if not item_hints:
        return None
    items: Iterable[Any] = value.values() if kind is dict else value
    return next(filter(None, (_unmet_type(item, item_hints[-1], is_item=True) for item in items)), None)


def _fits(value: Any, kind: type) -> bool:
    if value is None:
        return False
    if kind is bool:
        return value in (True, False)  # 1 and 0 do what they mean.
    if kind is str:
        return not isinstance(value, int | float | list | dict)  # A date or the like may be the caller's choice.
    if kind is Decimal:
        try:
            return Decimal(str(value)).is_finite()
        except InvalidOperation:  # The conversion reports that.
            return True
    return isinstance(value, ACCEPTED.get(kind, object))
