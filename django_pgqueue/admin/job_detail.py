"""Content for the job page: the timeline, the attempts, formatted JSON, and the reason a job is blocked."""

from typing import NamedTuple
from urllib.parse import urlencode

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext, pgettext

from django_pgqueue.core.formatting import format_exact_duration
from django_pgqueue.core.states import Status
from django_pgqueue.models import Job, JobAttempt
from django_pgqueue.monitoring.wait_reasons import queue_position, wait_reason

from . import tracebacks
from .display import datetime_html, json_html  # noqa: F401

LANE_PREFIX = "lane:"  # searches the job list by concurrency group
SHOWN_ATTEMPTS = 25  # each can have a traceback of 64,000 characters


class TimelineEvent(NamedTuple):
    label: str
    time: str


class AttemptRow(NamedTuple):
    """A row of the attempts table. Unknown values are empty strings."""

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
    """Return the events of *job* in chronological order, followed by the expiry of its lease."""
    candidates = [
        (job.created_at, gettext("Created")),
        (job.available_at, gettext("Available")),
        (job.started_at, gettext("First attempt started")),
        (job.claimed_at, gettext("Last claimed")),
        (job.finished_at, gettext("Finished")),
    ]
    # Sort by timestamp only, so that simultaneous events keep the order above.
    events = sorted(
        ((timestamp, label) for timestamp, label in candidates if timestamp is not None), key=lambda pair: pair[0]
    )
    if job.lease_until is not None:
        events.append((job.lease_until, gettext("Lease expires unless renewed")))
    return [TimelineEvent(label, datetime_html(timestamp)) for timestamp, label in events]


def attempts(job: Job) -> tuple[list[AttemptRow], bool]:
    """Return the newest SHOWN_ATTEMPTS attempts of *job*, newest first, and whether the list is complete."""
    rows = JobAttempt.objects.using(job._state.db).filter(job_id=job.pk).order_by("-claim_version")
    failed = list(rows[: SHOWN_ATTEMPTS + 1])
    shown = [*_unrecorded_attempt(job), *map(_failed_attempt, failed[:SHOWN_ATTEMPTS])]
    return shown, len(failed) <= SHOWN_ATTEMPTS


def _unrecorded_attempt(job: Job) -> list[AttemptRow]:
    """Return the running or successful attempt, if any. Only failed attempts have a `JobAttempt` row."""
    if job.status not in (Status.RUNNING, Status.DONE) or not job.attempts or job.claimed_at is None:
        return []
    is_running = job.status == Status.RUNNING
    return [
        AttemptRow(
            number=job.attempts,
            outcome=pgettext("attempt outcome", "running") if is_running else pgettext("attempt outcome", "succeeded"),
            style=job.status,
            counted=gettext("counted"),
            error_class="",
            message="",
            worker=job.claimed_by or "",
            started=datetime_html(job.claimed_at),
            ended=datetime_html(job.finished_at) if job.finished_at else "",
            duration=format_exact_duration(job.finished_at - job.claimed_at) if job.finished_at else "",
            traceback=[],
        )
    ]


def _failed_attempt(attempt: JobAttempt) -> AttemptRow:
    return AttemptRow(
        number=attempt.attempt,
        outcome=attempt.get_outcome_display(),
        style="failed" if attempt.counted else "refunded",
        counted=gettext("counted") if attempt.counted else gettext("refunded"),
        error_class=attempt.error_class,
        message=attempt.message,
        worker=attempt.worker,
        started=datetime_html(attempt.started_at),
        ended=datetime_html(attempt.ended_at),
        duration=format_exact_duration(attempt.ended_at - attempt.started_at),
        traceback=tracebacks.parts(attempt.traceback),
    )


def wait_reason_html(job: Job, page_url: str, list_url: str) -> SafeString:
    """
    Describe why *job* is blocked, with links to the blocking job and to the jobs ahead of it.

    *page_url* is the URL of the page of job 0, used as a template. The result is empty if the job is not blocked.
    """
    sentences = []
    if reason := wait_reason(job):
        values = dict(reason.values)
        if "job" in values:
            url = page_url.replace("/0/", f"/{values['job']}/")
            values["job"] = format_html('<a href="{}">{}</a>', url, values["job"])
        sentences.append(format_html(reason.template, **values))
    if position := queue_position(job):
        query = urlencode({"q": f"{LANE_PREFIX}{job.lane}", "status": Status.BLOCKED.value})
        sentences.append(format_html('<a href="{}?{}">{}</a>', list_url, query, position))
    return format_html_join(" ", "{}", ((sentence,) for sentence in sentences))
