"""Collect what a job's own page shows. The modules of `admin.rendering` produce its parts."""

from functools import partial
from typing import Any

from django.http import HttpRequest
from django.utils import timezone

from django_pgqueue.admin import paused_queues
from django_pgqueue.admin.readonly import ReadOnlyAdmin
from django_pgqueue.admin.rendering import job_detail, job_links, job_summary, metadata_links
from django_pgqueue.admin.rendering.display import status_html
from django_pgqueue.admin.visible_jobs import visible_calls
from django_pgqueue.core.states import LIVE, WAITING, Status
from django_pgqueue.models import Job
from django_pgqueue.models.calls import PREVIEW_BYTES, call_of


def context(job_admin: ReadOnlyAdmin, request: HttpRequest, job: Job) -> dict[str, Any]:
    call, now, list_url = call_of(job), timezone.now(), job_admin.url("changelist")
    site = job_admin.admin_site
    attempts, are_all = job_detail.attempts(job, call)
    workers = job_links.workers_html(request, site, [job.claimed_by, *(each.worker for each in attempts)])
    attempts = [attempt._replace(worker=workers.get(attempt.worker, "")) for attempt in attempts]
    worker = workers.get(job.claimed_by or "", "")
    failure = next((attempt for attempt in attempts if attempt.error_class), None)
    last_error = call.scrub(job.last_error or "") or (f"{failure.error_class}: {failure.message}" if failure else "")
    error_class = failure.error_class if failure else last_error.partition(":")[0][:100]
    pauses = paused_queues.active_pauses(job_admin.database) if job.status in WAITING else []
    read_calls = partial(visible_calls, job_admin, request, max_bytes=PREVIEW_BYTES)
    return {
        "title": call.format(job_detail.SHOWN_CALL_CHARS),
        "subtitle": None,
        "list_url": list_url,
        "is_live": job.status in LIVE,
        "status": status_html(job, now),
        "summary": job_summary.summary_html(job, call, error_class, now, list_url, site.name, worker),
        "outcome_url": job_links.outcome_url(request, site, job),
        "progress": job_summary.progress_html(job, call),
        "pauses": [pause for pause in pauses if pause.queue_name == job.queue_name],
        "last_error": "" if job.status == Status.DONE else last_error,
        "failure": None if job.status == Status.DONE else failure,
        "arguments": job_detail.arguments(call),
        "metadata": metadata_links.with_job_links(job_detail.metadata(call), job, call, list_url, read_calls),
        "result": job_detail.result(job, call),
        "dependencies": job_detail.dependencies(job, list_url, now, read_calls),
        "dependents": job_detail.dependents(job, list_url, now, read_calls),
        "details": list(job_detail.details(job, call, list_url, worker)),
        "timeline": job_detail.timeline(job),
        "history": job_detail.history(job, call, list_url, now),
        "attempts": attempts,
        "attempts_are_all": are_all,
    }
