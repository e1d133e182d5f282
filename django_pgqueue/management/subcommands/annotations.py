"""Convert JSON arguments to the types with which a task's parameters are annotated, for ``pgqueue enqueue``."""

import inspect
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from django.utils import timezone

from django_pgqueue.compat import Task
from django_pgqueue.core import typed_values
from django_pgqueue.core.serialization import check_call

TYPES = (UUID, date, datetime, time, timedelta, Decimal)


def convert_call(task: Task, args: list[Any], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the converted arguments. Raises ``TypeError`` for an invalid call, ``ValueError`` for an invalid value."""
    check_call(task.func, task.takes_context, args, kwargs)
    parameters = list(inspect.signature(task.func).parameters.values())
    positional = [each.name for each in parameters if each.kind < each.VAR_POSITIONAL][task.takes_context :]
    hints = {each.name: _resolve(each.annotation, task) for each in parameters}
    return (
        [
            *(_convert(value, hints[name], name) for name, value in zip(positional, args, strict=False)),
            *args[len(positional) :],
        ],
        {name: _convert(value, hints.get(name), name) for name, value in kwargs.items()},
    )


def _resolve(annotation: Any, task: Task) -> Any:
    """Evaluate *annotation* on its own, because another may use a name that is imported only for type checkers."""
    names = {kind.__name__: kind for kind in TYPES} | getattr(inspect.unwrap(task.func), "__globals__", {})
    with suppress(Exception):
        return get_type_hints(SimpleNamespace(__annotations__={"value": annotation}), names)["value"]
    return None


def _convert(value: Any, hint: Any, name: str) -> Any:
    members = [member for member in get_args(hint) if member not in (NoneType, ...)]
    if get_origin(hint) in (Union, UnionType):
        return _convert(value, members[0], name) if len(members) == 1 else value
    if isinstance(value, list) and len(members) == 1:
        return [_convert(item, members[0], name) for item in value]
    if isinstance(value, dict) and len(members) == 2:
        return {key: _convert(item, members[1], name) for key, item in value.items()}
    if value is None or hint not in TYPES:
        return value
    try:
        converted = typed_values.parse(str(value), hint.__name__.lower())
    except ValueError as error:
        raise ValueError(f"Argument {name!r}: {error}") from None
    return in_current_time_zone(converted) if hint is datetime else converted


def in_current_time_zone(value: datetime) -> datetime:
    """Read a naive *value* as local time, as Django's forms do, unless USE_TZ is off."""
    return timezone.make_aware(value) if timezone.is_naive(value) and timezone.is_aware(timezone.now()) else value
