"""What a problem is, and the words that several of them need."""

from collections.abc import Sequence
from datetime import datetime
from enum import StrEnum
from typing import NamedTuple

from django.utils.formats import number_format
from django.utils.timezone import is_aware, localtime
from django.utils.translation import gettext, ngettext

from django_pgqueue.db.health import COUNT_LIMIT

SHOWN_NAMES = 5


class Severity(StrEnum):
    """How bad it is, the worst first, in the words that Django has for its messages."""

    ERROR = "error"  # jobs do not run
    WARNING = "warning"  # somebody should look at it today
    SUCCESS = "success"  # nothing is wrong
    INFO = "info"  # good to know


class Link(NamedTuple):
    """The *name* of a page of the admin, and its *query*."""

    name: str
    query: dict[str, str]


class Problem(NamedTuple):
    """
    Something that is wrong, or good to know.

    *kind* is a word for programs. *text* says what happens, *remedy* what to do about it, or is empty: plain text, in
    the language that is active. *link* is the page of the admin that helps, if one does.
    """

    kind: str
    severity: Severity
    text: str
    remedy: str = ""
    link: Link | None = None


def jobs_page(**query: str) -> Link:
    """Return the list of jobs with filters."""
    return Link("django_pgqueue_job_changelist", query)


def quoted(name: str) -> str:
    """Return *name* in quotes, with control characters made visible: a terminal would obey them."""
    return repr(name)


def names(several: Sequence[str]) -> str:
    """Return the first of *several* names, in quotes, and how many more there are."""
    shown = ", ".join(map(quoted, several[:SHOWN_NAMES]))
    if len(several) <= SHOWN_NAMES:
        return shown
    return gettext("%(names)s and %(count)s more") % {"names": shown, "count": len(several) - SHOWN_NAMES}


def local(moment: datetime) -> datetime:
    """Return *moment* in the time zone that is active. Without USE_TZ it has none, and is local already."""
    return localtime(moment) if is_aware(moment) else moment


def span(seconds: float) -> str:
    """Return how long something takes in the largest unit that tells enough."""
    if seconds < 120:
        return gettext("%(count)s s") % {"count": number_format(seconds, 2) if 0 < seconds < 1 else round(seconds)}
    if seconds < 2 * 3_600:
        return gettext("%(count)s min") % {"count": int(seconds // 60)}
    if seconds < 2 * 86_400:
        return gettext("%(count)s h") % {"count": int(seconds // 3_600)}
    return gettext("%(count)s days") % {"count": int(seconds // 86_400)}


def format_count(count: int) -> str:
    """Return a number of rows as text; COUNT_LIMIT stands for that many and more."""
    text = number_format(count, force_grouping=True)
    return gettext("more than %(count)s") % {"count": text} if count >= COUNT_LIMIT else text


def waiting_jobs(count: int, seconds: float) -> str:
    """Say how many jobs wait, and for how long the oldest has."""
    text = ngettext(
        "%(count)s job has been waiting for %(time)s", "%(count)s jobs are waiting, the oldest for %(time)s", count
    )
    return text % {"count": format_count(count), "time": span(seconds)}
