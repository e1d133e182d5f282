"""What a problem is, and the words that several of them need."""

from collections.abc import Sequence
from datetime import datetime
from enum import StrEnum
from typing import NamedTuple

from django.utils.timezone import is_aware, localtime
from django.utils.translation import gettext, ngettext

from django_pgqueue.core.formatting import capped, format_count, format_duration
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


def waiting_jobs(count: int, seconds: float) -> str:
    """Say how many jobs wait, and for how long the oldest has."""
    text = ngettext(
        "%(count)s job has been waiting for %(time)s", "%(count)s jobs are waiting, the oldest for %(time)s", count
    )
    return text % {"count": format_count(capped(count, COUNT_LIMIT)), "time": format_duration(seconds)}
