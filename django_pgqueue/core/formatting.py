"""Format counts, times and durations for the admin, problem messages and management commands."""

import math
from collections.abc import Sequence
from datetime import datetime, timedelta

from django.utils import timezone
from django.utils.formats import date_format, number_format
from django.utils.translation import get_language, gettext

MINUTE, HOUR, DAY = 60, 3_600, 86_400


class AtLeast(int):
    """A count that stopped at a limit. It renders as "10000+", including in Django's "Select all" link."""

    def __str__(self) -> str:
        return f"{int(self)}+"


def capped(count: int, limit: int) -> int:
    """Return *count*, marked as `AtLeast` if counting reached *limit*."""
    return AtLeast(count) if count >= limit else count


def add_counts(counts: Sequence[int]) -> int:
    """Return the sum of *counts*, marked as `AtLeast` if any of them is."""
    return AtLeast(sum(counts)) if any(isinstance(count, AtLeast) for count in counts) else sum(counts)


def format_count(count: int) -> str:
    """Return *count* with the digit grouping of the active language, and a plus sign if it is an `AtLeast`."""
    if count < 1_000:  # nothing to group; a chart formats hundreds of these
        return str(count)
    # Management commands deactivate translations, and number_format() then does not group digits.
    number = number_format(int(count), force_grouping=True) if get_language() else f"{int(count):,}"
    return f"{number}+" if isinstance(count, AtLeast) else number


def to_local_time(timestamp: datetime) -> datetime:
    """Convert *timestamp* to the current time zone. Naive values (USE_TZ = False) are already local."""
    return timezone.localtime(timestamp) if timezone.is_aware(timestamp) else timestamp


def format_timestamp(timestamp: datetime) -> str:
    """Return the local date and time. It uses the 24-hour clock, because "p.m." would clash with punctuation."""
    local = to_local_time(timestamp)
    return f"{date_format(local)}, {local:%H:%M}"


def format_time(timestamp: datetime) -> str:
    """Like `format_timestamp`, but without the date if that is today."""
    local = to_local_time(timestamp)
    is_today = local.date() == to_local_time(timezone.now()).date()
    return f"{local:%H:%M}" if is_today else format_timestamp(timestamp)


def format_duration(seconds: float) -> str:
    """Return an approximate duration in the largest unit that fits at least twice: "0.25 s", "90 s", "3 h"."""
    if seconds == math.inf:  # available_at may be '-infinity'
        return "∞"
    if seconds < 10:
        return gettext("%(count)s s") % {"count": number_format(f"{round(max(0, seconds), 3):.2g}")}
    if seconds < 2 * MINUTE:
        return gettext("%(count)s s") % {"count": round(seconds)}
    if seconds < 2 * HOUR:
        return gettext("%(count)s min") % {"count": int(seconds // MINUTE)}
    if seconds < 2 * DAY:
        return gettext("%(count)s h") % {"count": int(seconds // HOUR)}
    return gettext("%(count)s days") % {"count": int(seconds // DAY)}


def format_quantile(seconds: float | None) -> str:
    """Return a result of `Histogram.quantile` without rounding it: "< 1 ms", "35 ms", "2.5 min". ``None`` gives ""."""
    if seconds is None:
        return ""
    if seconds == math.inf:  # old rows have no bucket above four hours
        return f"> {format_quantile(4 * HOUR)}"
    if seconds < 1:
        text, count = gettext("%(count)s ms"), seconds * 1_000
    elif seconds < 2 * MINUTE:
        text, count = gettext("%(count)s s"), seconds
    elif seconds < 2 * HOUR:
        text, count = gettext("%(count)s min"), seconds / MINUTE
    else:
        text, count = gettext("%(count)s h"), seconds / HOUR
    return ("< " if seconds <= 0.001 else "") + text % {"count": number_format(f"{count:g}")}


def format_exact_duration(duration: timedelta) -> str:
    """Return *duration* to the millisecond below one minute ("1.500 s"), and otherwise to the second ("0:02:00")."""
    seconds = duration.total_seconds()
    if seconds < MINUTE:
        return gettext("%(count)s s") % {"count": number_format(seconds, 3)}
    return str(timedelta(seconds=round(seconds)))
