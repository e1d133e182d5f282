"""Markup that the admin pages share: statuses, times, JSON and copyable commands."""

import json
import re
from datetime import datetime
from typing import Any, NamedTuple

from django.utils import timezone
from django.utils.formats import date_format, number_format
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext, ngettext

from django_pgqueue.core.formatting import DAY, HOUR, MINUTE
from django_pgqueue.core.masking import mask
from django_pgqueue.core.states import Status
from django_pgqueue.core.text import with_python
from django_pgqueue.models.statuses import STATES, shown_status

SHOWN_CHARS = 20_000  # per value


class Fact(NamedTuple):
    label: str
    value: Any


def badge(style: str, label: Any) -> SafeString:
    return format_html('<span class="pgqueue-state {}">{}</span>', style, label)


def status_html(job: Any, now: datetime) -> SafeString:
    name = shown_status(job, now)
    return badge(name, STATES[name].label if name in STATES else Status(name).label)


def datetime_html(timestamp: datetime) -> SafeString:
    """Return a ``<time>`` element in the current time zone, to the second, with the exact value as a tooltip."""
    local = _localize(timestamp)
    exact = local.isoformat()
    # Django's English formats omit seconds. The no-break space keeps the time and its zone together.
    time_and_zone = f"{local:%H:%M:%S}\N{NO-BREAK SPACE}{local.tzname()}"
    text = f"{date_format(local)}, {time_and_zone}"
    return format_html('<time datetime="{}" title="{}">{}</time>', exact, exact, text)


def relative_time(timestamp: datetime, now: datetime | None = None) -> SafeString:
    """Return a ``<time>`` element such as "4 minutes ago" or "in 3 hours", with the exact time as a tooltip."""
    seconds = seconds_between(now or timezone.now(), timestamp)
    if abs(seconds) < 1:
        text = gettext("just now") if seconds <= 0 else gettext("in a moment")
    else:
        template = gettext("in %(duration)s") if seconds > 0 else gettext("%(duration)s ago")
        text = template % {"duration": duration_in_words(abs(seconds))}
    local = _localize(timestamp)
    exact = f"{local:%Y-%m-%d %H:%M:%S %Z}"
    return format_html('<time datetime="{}" title="{}">{}</time>', local.isoformat(), exact, text)


def duration_in_words(seconds: float) -> str:
    """Return *seconds* rounded to one unit: "40 seconds", "4 minutes"."""
    if seconds < 1.5 * MINUTE:
        count = max(round(seconds), 0)
        return ngettext("%(count)d second", "%(count)d seconds", count) % {"count": count}
    if seconds < 1.5 * HOUR:
        count = round(seconds / MINUTE)
        return ngettext("%(count)d minute", "%(count)d minutes", count) % {"count": count}
    if seconds < 2 * DAY:
        count = round(seconds / HOUR)
        return ngettext("%(count)d hour", "%(count)d hours", count) % {"count": count}
    count = round(seconds / DAY)
    return ngettext("%(count)d day", "%(count)d days", count) % {"count": count}


def seconds_between(start: datetime, end: datetime) -> float:
    """Return the seconds from *start* to *end*. Either may be naive."""
    return (_aware(end) - _aware(start)).total_seconds()


def json_html(value: Any) -> SafeString:
    """Return *value* as indented JSON, with the values of sensitive keys masked."""
    return text_html(json.dumps(mask(value), indent=2, ensure_ascii=False, default=str))


def text_html(text: str) -> SafeString:
    """Return *text* as a preformatted block, truncated with a note if it is long."""
    # tabindex makes the block scrollable by keyboard.
    shown = format_html('<pre class="pgqueue-text" tabindex="0">{}</pre>', text[:SHOWN_CHARS])
    if len(text) <= SHOWN_CHARS:
        return shown
    note = gettext("Showing the first %(shown)s of %(all)s characters.") % {
        "shown": number_format(SHOWN_CHARS, force_grouping=True),
        "all": number_format(len(text), force_grouping=True),
    }
    return format_html('{}<p class="pgqueue-note">{}</p>', shown, note)


def breakable(path: str) -> SafeString:
    """Return a *path* or key such that a line can break after its dots, underscores and prefix."""
    return format_html_join(SafeString("<wbr>"), "{}", ([part] for part in re.split(r"(?<=[._:])(?=[^._:])", path)))


def copyable(command: str) -> SafeString:
    """Return a *command* from `manage_command` as code, with a button that ``admin.js`` makes copy it."""
    return format_html(
        '<span class="pgqueue-copy"><code>{}</code><button type="button" data-copied="{}">{}</button></span>',
        with_python(command),
        gettext("Copied"),
        gettext("Copy"),
    )


def _aware(timestamp: datetime) -> datetime:
    if timezone.is_naive(timestamp):
        return timezone.make_aware(timestamp, timezone.get_default_timezone())
    return timestamp


def _localize(timestamp: datetime) -> datetime:
    try:
        return timezone.localtime(_aware(timestamp))
    except OverflowError:  # a manually stored value near datetime.min or datetime.max
        return _aware(timestamp)
