"""Database functions for models and migrations, and conversions of timestamps."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from django.db import models
from django.db.models.expressions import RawSQL
from django.utils import timezone

from .core.bounds import MAX_DATETIME, MIN_DATETIME
from .core.conf import uses_time_zones

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DATETIME_RANGE = MIN_DATETIME.timestamp(), MAX_DATETIME.timestamp()


class ClockTimestamp(models.Func):
    """The current time by the database's clock. ``now()`` would be the start of the transaction."""

    function = "clock_timestamp"
    output_field = models.DateTimeField()


class RandomUUID(models.Func):
    """A random id. Unlike the next value of a sequence, it can't collide with restored data."""

    function = "gen_random_uuid"
    output_field = models.UUIDField()


class OwnRowExpression:
    """Marks an expression by which no job comes to match because another has changed; see `models.finding.actions`."""


class OwnRowSubquery(OwnRowExpression, models.Subquery):
    pass


class OwnRowSQL(OwnRowExpression, RawSQL):
    pass


def clamp_timestamp(compiler: Any, sql: str, params: Sequence[Any]) -> tuple[str, tuple[Any, ...]]:
    """
    Select a timestamp, clamped to the range of Python's ``datetime``. For a field's ``select_format()``.

    PostgreSQL accepts values such as ``infinity``, for which psycopg raises an error.
    """
    first, last = f"'{MIN_DATETIME.date()}'", f"'{MAX_DATETIME.date()}'"
    return f"CASE WHEN {sql} > {last} THEN {last} WHEN {sql} < {first} THEN {first} ELSE {sql} END", (*params,) * 3


def to_datetime(seconds: float) -> datetime:
    """Convert a Unix timestamp to a datetime, which is aware if USE_TZ is on."""
    if _DATETIME_RANGE[0] < seconds < _DATETIME_RANGE[1]:
        value = _EPOCH + timedelta(0, seconds)  # On Windows, fromtimestamp() covers only 1970 to 3000.
    else:  # PostgreSQL allows infinity and six-digit years
        value = MIN_DATETIME if seconds < 0 else MAX_DATETIME
    # Like the ORM, use the default time zone rather than the active one.
    return value if uses_time_zones() else timezone.make_naive(value, timezone.get_default_timezone())
