"""The key numbers at the top of the overview: all queues together, now and in the last hour."""

from collections.abc import Callable
from typing import NamedTuple

from django.utils.formats import number_format
from django.utils.html import format_html
from django.utils.translation import gettext, ngettext

from django_pgqueue.core.formatting import add_counts, format_count, format_duration
from django_pgqueue.core.states import Status
from django_pgqueue.models.stats import Stats


class Number(NamedTuple):
    """A formatted *value* with a *note* below it. *url* lists its jobs, and *style* is a CSS class."""

    label: str
    value: str
    note: str
    url: str | None
    style: str


def of(hour: Stats, slots: int, list_url: Callable[..., str]) -> list[Number]:
    """Return the key numbers of *hour*. *slots* is 0 if unknown. *list_url* takes filters of the job list."""

    def total(name: str) -> int:
        return add_counts([getattr(queue, name) for queue in hour.queues])

    def number(label: str, count: int, note: str, style: str = "", **filters: str) -> Number:
        return Number(
            label, format_count(count), note, list_url(**filters) if count and filters else None, style if count else ""
        )

    def note(text: str, count: int) -> str:
        return text % {"count": format_count(count)} if count else ""

    oldest = max((queue.oldest_seconds for queue in hour.queues if queue.oldest_seconds is not None), default=None)
    latest = max((queue.last_dead_letter_at for queue in hour.queues if queue.last_dead_letter_at), default=None)
    waiting = note(gettext("%(count)s waiting for dependencies"), total("waiting_for_dependencies"))
    per_minute = total("done") / len(hour.times)
    rate = format_count(round(per_minute)) if per_minute >= 10 else number_format(f"{per_minute:.2g}")
    unsuccessful = [
        note(gettext("%(count)s retried"), total("retried")),
        note(gettext("%(count)s expired"), total("expired")),
        note(gettext("%(count)s cancelled"), total("cancelled")),
    ]
    return [
        number(
            gettext("Due"),
            total("due"),
            "" if oldest is None else gettext("oldest: %(time)s") % {"time": format_duration(oldest)},
            status="due",
        ),
        number(
            gettext("Running"),
            total("running"),
            note(ngettext("%(count)s slot", "%(count)s slots", slots), slots),
            status=Status.RUNNING,
        ),
        number(
            gettext("Limited"),
            total("blocked"),
            waiting and format_html('<a href="{}">{}</a>', list_url(status="dependencies"), waiting),
            status="limited",
        ),
        # These count past attempts, whose jobs may have been requeued or deleted since. No list matches them.
        number(gettext("Done, 1 h"), total("done"), gettext("average %(count)s per min") % {"count": rate}),
        number(gettext("Failed, 1 h"), total("failed"), ", ".join(filter(None, unsuccessful)), "bad"),
        number(
            gettext("Dead letters"),
            total("dead_letters"),
            ""
            if latest is None
            else gettext("last: %(time)s ago") % {"time": format_duration(hour.at.timestamp() - latest.timestamp())},
            "bad",
            status=Status.FAILED,
        ),
    ]
