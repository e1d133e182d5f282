"""SQL functions for models and migrations, and how moments are read."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from django.db import models
from django.utils import timezone

from .core.conf import MAX_DATETIME, MIN_DATETIME, uses_time_zones

_CALENDAR = MIN_DATETIME.timestamp(), MAX_DATETIME.timestamp()


class ClockTimestamp(models.Func):
    """The current time by the database's clock. ``now()`` would be the start of the transaction."""

    function = "clock_timestamp"
    output_field = models.DateTimeField()


class RandomUUID(models.Func):
    """An id that no copy of the data has already, as the next number of a sequence might."""

    function = "gen_random_uuid"
    output_field = models.UUIDField()


def clamp_timestamp(compiler: Any, sql: str, params: Sequence[Any]) -> tuple[str, tuple[Any, ...]]:
    """
    Read a moment outside of Python's calendar as the nearest one in it. For ``select_format`` of a field.

    People may write ``infinity`` by hand, which PostgreSQL knows, and for which psycopg raises an error.
    """
    first, last = f"'{MIN_DATETIME.date()}'", f"'{MAX_DATETIME.date()}'"
    return f"CASE WHEN {sql} > {last} THEN {last} WHEN {sql} < {first} THEN {first} ELSE {sql} END", (*params,) * 3


def to_datetime(seconds: float) -> datetime:
    """Return *seconds* since 1970 as a datetime, with a time zone if the project uses them."""
    if _CALENDAR[0] < seconds < _CALENDAR[1]:
        moment = datetime.fromtimestamp(seconds, UTC)
    else:  # someone has set it by hand, as PostgreSQL knows infinity and years of six digits
        moment = MIN_DATETIME if seconds < 0 else MAX_DATETIME
    # In the default time zone, as the ORM does it, not in the one that the caller has activated.
    return moment if uses_time_zones() else timezone.make_naive(moment, timezone.get_default_timezone())
