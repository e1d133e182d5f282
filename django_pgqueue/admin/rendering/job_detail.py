"""The content of the job page below its summary. Stored text passes through the job's `Call`, which masks secrets."""

import json
from collections.abc import Iterator
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.db import models
from django.utils.html import format_html
from django.utils.translation import gettext, pgettext

from django_pgqueue.admin.visible_jobs import CallReader
from django_pgqueue.core.formatting import format_duration, format_exact_duration
from django_pgqueue.core.states import Status
from django_pgqueue.core.typed_values import TYPES
from django_pgqueue.models import Job, JobAttempt, handlers
from django_pgqueue.models.calls import (
    UNREADABLE,
    Call,
    format_value,
    json_columns,
    stored_json,
    with_json_text,
)
from django_pgqueue.models.dependencies import dependencies_of, dependents_of, has_outdated_result, shown_counts
from django_pgqueue.monitoring.wait_reasons import deferred_call

from . import tracebacks
from .display import Fact, breakable, datetime_html, json_html, relative_time, status_html, text_html
from .job_summary import job_link

ONE_LINE_CHARS = 100  # longer values are shown as indented JSON
SHOWN_VALUES = 50  # arguments, or metadata keys
SHOWN_ATTEMPTS = 25  # each can have a traceback of 64,000 characters
SHOWN_RELATED_JOBS = 5
SHOWN_CALL_CHARS = 120


class AttemptRow(NamedTuple):
    """A row of the attempts table. Unknown values are empty strings."""

    number: int
    outcome: str
    style: str
    refunded: str
    error_class: str
    message: str
    worker: str
    started: str
    duration: str
    traceback: list[tracebacks.Part]
    log: str

    @property
    def error_class_html(self) -> str:
        return breakable(self.error_class)


def load_job(jobs: models.QuerySet) -> Job | None:
    """Return the first of *jobs*. A JSON field that Python cannot parse is ``None``."""
    if job := with_json_text(jobs).first():
        for column in json_columns(Job):
            value = stored_json(job, column)
            setattr(job, column, None if value is UNREADABLE else value)
    return job


def arguments(call: Call) -> list[Fact]:
    named = [(name or f"#{number}", value) for number, (name, value) in enumerate(call.arguments, start=1)]
    return _values(named)


def metadata(call: Call) -> list[Fact]:
    if isinstance(call.metadata, dict):
        return _values(list(call.metadata.items()))
    return [] if call.metadata is None else _values([("", call.metadata)])


def _values(named: list[tuple[str, Any]]) -> list[Fact]:
    if len(named) > SHOWN_VALUES:
        named = [*named[:SHOWN_VALUES], ("…", dict(named[SHOWN_VALUES:]))]
    return [Fact(name[:ONE_LINE_CHARS], value_html(value)) for name, value in named]


def value_html(value: Any) -> str:
    """Return a masked *value* on one line if it fits, with the type of a date, UUID or decimal."""
    text = format_value(value, ONE_LINE_CHARS + 1)
    if len(text) > ONE_LINE_CHARS:
        return text_html(value) if isinstance(value, str) else json_html(value)
    if isinstance(value, TYPES):
        return format_html('<code>{}</code> <span class="pgqueue-note">{}</span>', text, type(value).__name__)
    return format_html("<code>{}</code>", text)


def result(job: Job, call: Call) -> str:
    """Return the result of a done *job*. It may repeat a secret argument under another name."""
    if job.status != Status.DONE:
        return ""
    text = format_value(call.return_value, ONE_LINE_CHARS + 1)
    if len(text) > ONE_LINE_CHARS:
        text = json.dumps(call.return_value, indent=2, ensure_ascii=False, default=str)
    return text_html(call.scrub(text))


def details(job: Job, call: Call, list_url: str, worker: str = "") -> Iterator[Fact]:
    """Yield the options of *job*, except those that it doesn't have. *worker* is the markup for its worker."""

    def link(name: str, value: str) -> str:
        return format_html('<a href="{}?{}">{}</a>', list_url, urlencode({name: value}), value)

    yield Fact(gettext("ID"), str(job.pk))
    unknown = format_html(
        '<p class="pgqueue-note">{}</p>', gettext("This task is not in the code that serves this page.")
    )
    yield Fact(gettext("Task"), format_html("{}{}", link("task", job.task_path), "" if call.is_known else unknown))
    yield Fact(gettext("Queue"), link("queue", job.queue_name))
    yield Fact(gettext("Priority"), job.priority)
    counts = {"attempts": job.attempts, "max_attempts": job.max_attempts}
    yield Fact(gettext("Attempts"), gettext("%(attempts)d of %(max_attempts)d") % counts)
    optional = [
        Fact(gettext("Snoozes"), job.snoozes),
        Fact(gettext("Timeout"), job.timeout is not None and format_duration(job.timeout)),
        Fact(gettext("Job key"), call.scrub(job.job_key or "")),
        Fact(gettext("Concurrency group"), call.scrub(job.lane or "")),
        Fact(gettext("Deferred call"), deferred_call(job)),
        Fact(gettext("Handler"), (handler := handlers.handler_path(job)) and link("task", handler)),
        Fact(gettext("Job of the handler"), _handler_job(job, list_url)),
        Fact(gettext("Handled dead letter"), (handled := handlers.dead_letter_id(job)) and job_link(list_url, handled)),
        Fact(gettext("Worker"), worker or job.claimed_by),
        Fact(gettext("Backend"), job.backend != "default" and job.backend),
    ]
    yield from (fact for fact in optional if fact.value)


def _handler_job(job: Job, list_url: str) -> str:
    if handlers.is_handler_refused(job):
        return gettext("The database refuses it. Workers keep trying, and log the reason.")
    return job_link(list_url, job.handler_job_id) if job.handler_job_id else ""


def dependencies(job: Job, list_url: str, now: datetime, read_calls: CallReader) -> dict[str, Any] | None:
    """Return the *counts* of the jobs that *job* depends on, and some of those *jobs*, failed ones first."""
    if job.on_dependency_failure is None:
        return None
    counts = shown_counts(job)
    dead_letters = dependencies_of(job).filter(status=Status.FAILED)
    failed = _related(dead_letters, list_url, now, read_calls) if counts.failed > counts.cancelled else []
    others = dependencies_of(job).filter(status=Status.CANCELLED) if counts.cancelled else dependencies_of(job)
    shown = failed or _related(others, list_url, now, read_calls)
    return {
        "counts": counts,
        "text": str(counts),
        "has_dead_letters": bool(failed),
        "jobs": shown,
        "have_changed": has_outdated_result(job),
    }


def dependents(job: Job, list_url: str, now: datetime, read_calls: CallReader) -> list[Fact]:
    return _related(dependents_of(job), list_url, now, read_calls)


def _related(jobs: models.QuerySet, list_url: str, now: datetime, read_calls: CallReader) -> list[Fact]:
    """Of a job that the user may not see, show only the status and the ID."""
    rows = list(jobs.order_by().defer(*json_columns(Job))[:SHOWN_RELATED_JOBS])
    calls = read_calls([job.pk for job in rows])

    def describe(job_id: int) -> str:
        if job_id not in calls:
            return gettext("job %(id)d") % {"id": job_id}
        return job_link(list_url, job_id, calls[job_id].format(SHOWN_CALL_CHARS))

    return [Fact(status_html(job, now), describe(job.pk)) for job in rows]


def history(job: Job, call: Call, list_url: str, now: datetime) -> list[dict[str, Any]]:
    """Return the actions on *job*, newest first."""
    return [
        {
            "time": entry.at and relative_time(entry.at, now),
            "by": entry.by,
            "text": job_link(list_url, entry.other_job_id, entry.description)
            if entry.other_job_id
            else entry.description,
            "old_call": entry.old_call and call.scrub(str(Call(job.task_path, *entry.old_call))),
        }
        for entry in reversed(job.history_entries)
    ]


def timeline(job: Job) -> list[Fact]:
    """Return the events of *job* in chronological order, followed by the expiry of its lease."""
    candidates = [
        (job.created_at, gettext("Created")),
        (job.available_at, gettext("Available")),
        (job.started_at, gettext("First attempt started")),
        (job.claimed_at, gettext("Last claimed")),
        (job.finished_at, gettext("Finished")),
        (job.expires_at, gettext("Expiry")),
    ]
    # Sort by timestamp only, so that simultaneous events keep the order above.
    events = sorted(
        ((timestamp, label) for timestamp, label in candidates if timestamp is not None), key=lambda pair: pair[0]
    )
    if job.lease_until is not None:
        events.append((job.lease_until, gettext("Lease expires unless renewed")))
    return [Fact(label, datetime_html(timestamp)) for timestamp, label in events]


def attempts(job: Job, call: Call) -> tuple[list[AttemptRow], bool]:
    """Return the newest SHOWN_ATTEMPTS attempts of *job*, newest first, and whether the list is complete."""
    rows = JobAttempt.objects.using(job._state.db).filter(job_id=job.pk).order_by("-claim_version")
    failed = list(rows[: SHOWN_ATTEMPTS + 1])
    shown = [*_unrecorded_attempt(job), *(_failed_attempt(each, call) for each in failed[:SHOWN_ATTEMPTS])]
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
            refunded="",
            error_class="",
            message="",
            worker=job.claimed_by or "",
            started=datetime_html(job.claimed_at),
            duration=format_exact_duration(job.finished_at - job.claimed_at) if job.finished_at else "",
            traceback=[],
            log="",
        )
    ]


def _failed_attempt(attempt: JobAttempt, call: Call) -> AttemptRow:
    return AttemptRow(
        number=attempt.attempt,
        outcome=attempt.get_outcome_display(),
        style="failed" if attempt.counted else "refunded",
        refunded="" if attempt.counted else gettext("refunded"),
        error_class=attempt.error_class.removeprefix("builtins."),
        message=call.scrub(attempt.message),
        worker=attempt.worker,
        started=datetime_html(attempt.started_at),
        duration=format_exact_duration(attempt.ended_at - attempt.started_at),
        traceback=tracebacks.parts(call.scrub(attempt.traceback)),
        log=call.scrub(attempt.log or ""),
    )
