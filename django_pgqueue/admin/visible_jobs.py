"""Decide which jobs a page may quote: only those whose own page the user may open."""

from collections.abc import Callable, Iterable

from django.contrib.admin import ModelAdmin
from django.http import HttpRequest

from django_pgqueue.models.calls import CALL_COLUMNS, Call, call_of, with_json_text

# `visible_calls` for one request.
CallReader = Callable[[Iterable[int]], dict[int, Call]]


def visible_calls(
    job_admin: ModelAdmin, request: HttpRequest, ids: Iterable[int], max_bytes: int | None = None
) -> dict[int, Call]:
    """Like `calls_by_id`, but without the jobs that a subclass hides through its queryset or its permissions."""
    jobs = job_admin.get_queryset(request).filter(pk__in=list(ids)).order_by()
    return {
        job.pk: call_of(job)
        for job in with_json_text(jobs, max_bytes, CALL_COLUMNS)
        if job_admin.has_view_or_change_permission(request, job)
    }
