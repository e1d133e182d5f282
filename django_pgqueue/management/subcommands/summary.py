"""Phrases that describe the state of a job."""

from django_pgqueue.core.job_result import Progress
from django_pgqueue.core.states import STATUS_TIME_FIELDS, CancelReason, Status
from django_pgqueue.models import Job
from django_pgqueue.models.calls import stored_json

TIME_LABELS = {"available_at": "due", "claimed_at": "since", "finished_at": "at"}


def status_label(job: Job) -> str:
    """Return the job's status, or "expired" if it was cancelled for that reason."""
    is_expired = (job.status, job.cancel_reason) == (Status.CANCELLED, CancelReason.EXPIRED)
    return "expired" if is_expired else str(job.status)


def status_time(job: Job) -> str:
    """Return the timestamp relevant to the job's status: when it is due, was claimed or finished."""
    column = STATUS_TIME_FIELDS[job.status]
    return f"{TIME_LABELS[column]:<5} {getattr(job, column):%Y-%m-%d %H:%M:%S%z}"


def progress_text(job: Job) -> str:
    """Return a phrase such as "30 of 120 (25%): Importing", or "" if the job has reported no valid progress."""
    progress = Progress.from_json(stored_json(job, "progress"))
    if progress is None:
        return ""
    total = "" if progress.total is None else f" of {progress.total} ({progress.percent}%)"
    return f"{progress.done}{total}{progress.message and f': {progress.message}'}"
