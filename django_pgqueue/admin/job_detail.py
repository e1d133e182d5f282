"""
What the page of one job shows besides its columns: a timeline, the attempts, and readable JSON.

What a blocked job waits for, on its page: with links to the other job, and to the line.
"""

import json
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.utils import timezone
from django.utils.formats import date_format, number_format
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext, pgettext

from django_pgqueue.core.formatting import format_exact_duration
from django_pgqueue.core.states import Status
from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.monitoring.wait_reasons import line_before, what_keeps

from . import tracebacks

SHOWN_CHARS = 20_000  # how much of a JSON value is shown
SHOWN_ATTEMPTS = 25  # each may bring a traceback of 64,000 characters


class TimelineEvent(NamedTuple):
    label: str
    time: str


class ShownAttempt(NamedTuple):
    """An attempt as the page shows it. Texts are empty where nothing is known."""

    number: int
    outcome: str
    style: str
    counted: str
    error_class: str
    message: str
    worker: str
    started: str
    ended: str
    duration: str
    traceback: list[tracebacks.Part]


def timeline(job: Job) -> list[TimelineEvent]:
    """Return what has happened to *job*, sorted by time. The end of its lease comes last, since it is in the future."""
    happened = [
        (job.created_at, gettext("Created")),
        (job.available_at, gettext("Available")),
        (job.started_at, gettext("First attempt started")),
        (job.claimed_at, gettext("Last claimed")),
        (job.finished_at, gettext("Finished")),
    ]
    # By the moment alone: of events at the same moment, sorted() keeps the order above.
    events = sorted(((moment, label) for moment, label in happened if moment is not None), key=lambda pair: pair[0])
    if job.lease_until is not None:
        events.append((job.lease_until, gettext("Lease expires unless renewed")))
    return [TimelineEvent(label, time_text(moment)) for moment, label in events]


def attempts(job: Job) -> tuple[list[ShownAttempt], bool]:
    """Return the SHOWN_ATTEMPTS newest attempts of *job*, newest first, and whether these are all."""
    rows = JobAttempt.objects.using(job._state.db).filter(job_id=job.pk).order_by("-claim_version")
    failed = list(rows[: SHOWN_ATTEMPTS + 1])
    shown = [*_unrecorded_attempt(job), *map(_failed_attempt, failed[:SHOWN_ATTEMPTS])]
    return shown, len(failed) <= SHOWN_ATTEMPTS


def _unrecorded_attempt(job: Job) -> list[ShownAttempt]:
    """Return the attempt that is running or has succeeded, if any. It has no row of its own."""
    if job.status not in (Status.RUNNING, Status.DONE) or not job.attempts or job.claimed_at is None:
        return []
    is_running = job.status == Status.RUNNING
    return [
        ShownAttempt(
            number=job.attempts,
            outcome=pgettext("attempt outcome", "running") if is_running else pgettext("attempt outcome", "succeeded"),
            style=job.status,
            counted=gettext("counted"),
            error_class="",
            message="",
            worker=job.claimed_by or "",
            started=time_text(job.claimed_at),
            ended=time_text(job.finished_at) if job.finished_at else "",
            duration=format_exact_duration(job.finished_at - job.claimed_at) if job.finished_at else "",
            traceback=[],
        )
    ]


def _failed_attempt(attempt: JobAttempt) -> ShownAttempt:
    return ShownAttempt(
        number=attempt.attempt,
        outcome=attempt.get_outcome_display(),
        style="failed" if attempt.counted else "refunded",
        counted=gettext("counted") if attempt.counted else gettext("refunded"),
        error_class=attempt.error_class,
        message=attempt.message,
        worker=attempt.worker,
        started=time_text(attempt.started_at),
        ended=time_text(attempt.ended_at),
        duration=format_exact_duration(attempt.ended_at - attempt.started_at),
        traceback=tracebacks.parts(attempt.traceback),
    )


def json_text(value: Any) -> SafeString:
    """Return *value* as indented JSON. If it is long, return its beginning with a note."""
    text = json.dumps(value, indent=2, ensure_ascii=False)
    # The tabindex lets people scroll it by keyboard.
    shown = format_html('<pre class="pgqueue-text" tabindex="0">{}</pre>', text[:SHOWN_CHARS])
    if len(text) <= SHOWN_CHARS:
        return shown
    note = gettext("Showing the first %(shown)s of %(all)s characters.") % {
        "shown": number_format(SHOWN_CHARS, force_grouping=True),
        "all": number_format(len(text), force_grouping=True),
    }
    return format_html('{}<p class="pgqueue-note">{}</p>', shown, note)


def time_text(moment: datetime) -> SafeString:
    """Return *moment* to the second, in the current time zone and with its name. The title is exact."""
    if timezone.is_naive(moment):
        moment = timezone.make_aware(moment, timezone.get_default_timezone())
    try:
        local = timezone.localtime(moment)
    except OverflowError:  # someone has written a moment at the end of Python's calendar by hand
        local = moment
    exact = local.isoformat()
    # An explicit format, because Django's own has no seconds in English. The time and its zone stay on one line.
    time_and_zone = f"{local:%H:%M:%S}\N{NO-BREAK SPACE}{local.tzname()}"
    text = f"{date_format(local, 'SHORT_DATE_FORMAT')} {time_and_zone}"
    return format_html('<time datetime="{}" title="{}">{}</time>', exact, exact, text)


LANE_PREFIX = "lane:"  # of a search for the jobs of a lane


def text_for(job: Job, page_url: str, list_url: str) -> SafeString:
    """
    Say what *job* waits for, and how many stand before it; the text is empty if it is not blocked.

    *page_url* is the address of job 0's page.
    """
    sentences = []
    if keeps := what_keeps(job):
        values = dict(keeps.values)
        if "job" in values:
            url = page_url.replace("/0/", f"/{values['job']}/")
            values["job"] = format_html('<a href="{}">{}</a>', url, values["job"])
        sentences.append(format_html(keeps.template, **values))
    if line := line_before(job):
        query = urlencode({"q": f"{LANE_PREFIX}{job.lane}", "status": Status.BLOCKED.value})
        sentences.append(format_html('<a href="{}?{}">{}</a>', list_url, query, line))
    return format_html_join(" ", "{}", ((sentence,) for sentence in sentences))
