"""The page of the busiest concurrency groups: how many of their jobs wait and run, and what they wait for."""

from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.core.exceptions import PermissionDenied
from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext

from django_pgqueue import registry
from django_pgqueue.admin.readonly import ReadOnlyAdmin
from django_pgqueue.admin.rendering.display import breakable
from django_pgqueue.admin.rendering.job_summary import wait_reason_html
from django_pgqueue.core.formatting import capped, format_count, format_duration
from django_pgqueue.core.keys import Group
from django_pgqueue.core.overrides import Limits, Override
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import fetch
from django_pgqueue.db.controls.paused_tasks import PausedTask, pauses, pauses_for
from django_pgqueue.db.limits.blocked_jobs import live_groups
from django_pgqueue.models.calls import CALL_COLUMNS, Call, call_of, with_json_text
from django_pgqueue.models.overrides import read_overrides
from django_pgqueue.models.search import GROUP_PREFIX, group_search
from django_pgqueue.models.statuses import index_scans

from . import overrides, quotas

SHOWN_GROUPS = 25
READ_JOBS = 1_000  # per group, to rank it and to find its oldest job
COUNTED_JOBS = 10_000

# Only the first READ_JOBS of the shown groups are read from the table; the rest comes from the index of groups. The
# example is the first blocked job that is due, if there is one.
GROUPS_SQL = """
WITH busiest AS MATERIALIZED (
    SELECT name
      FROM unnest(%(groups)s::text[]) AS name
     ORDER BY (
            SELECT count(*)
              FROM (
                SELECT FROM django_pgqueue_job
                 WHERE lane = name AND status IN ('pending', 'blocked', 'running')
                 LIMIT %(read)s
              ) AS live
           ) DESC, name
     LIMIT %(shown)s
)
SELECT first.example_id, counted.waiting, counted.running, first.oldest
  FROM busiest
 CROSS JOIN LATERAL (
        SELECT LEAST(count(*) FILTER (WHERE state <> 'running'), %(counted)s) AS waiting,
               count(*) FILTER (WHERE state = 'running') AS running
          FROM unnest(ARRAY['pending', 'blocked', 'running']) AS state
         CROSS JOIN LATERAL (
                SELECT FROM django_pgqueue_job
                 WHERE lane = name AND status = state AND status IN ('pending', 'blocked', 'running')
                 LIMIT %(counted)s
             ) AS job
     ) AS counted
 CROSS JOIN LATERAL (
        SELECT (array_agg(id ORDER BY NOT is_waiting, status, priority DESC, id))[1] AS example_id,
               date_part('epoch', statement_timestamp())
                   - date_part('epoch', min(available_at) FILTER (WHERE is_waiting)) AS oldest
          FROM (
            SELECT id, status, priority, available_at,
                   status <> 'running' AND available_at <= statement_timestamp() AS is_waiting
              FROM django_pgqueue_job
             WHERE lane = name AND status IN ('pending', 'blocked', 'running')
             ORDER BY status, priority * -1, id
             LIMIT %(read)s
          ) AS job
     ) AS first
 ORDER BY counted.waiting DESC, counted.running DESC, name
"""


class GroupRow(NamedTuple):
    key: str
    query: str  # of the job list
    waiting: str
    running: str
    limit: str
    oldest: str
    reason: str
    form_query: str
    is_ordered: bool
    is_paused: bool


def view(model_admin: ReadOnlyAdmin, request: HttpRequest) -> HttpResponse:
    if not model_admin.has_view_permission(request):
        raise PermissionDenied
    if request.method == "POST":
        return quotas.resume(model_admin, request)
    connection = connections[model_admin.database]
    with index_scans(model_admin.database):
        names, is_sampled = live_groups(connection)
        parameters = {"groups": names, "shown": SHOWN_GROUPS, "read": READ_JOBS, "counted": COUNTED_JOBS}
        found = fetch(connection, GROUPS_SQL, parameters)
        examples = model_admin.get_queryset(request).filter(pk__in=[row[0] for row in found], lane__isnull=False)
        jobs = {job.pk: job for job in with_json_text(examples, columns=CALL_COLUMNS)}
        list_url = model_admin.url("changelist")
        active = read_overrides(connection, [job.lane for job in jobs.values()])
        row = partial(_row, active, pauses(connection), list_url)
        groups = [row(jobs[job_id], *counts) for job_id, *counts in found if job_id in jobs]
        context = overrides.context(model_admin, request)
    context |= {
        **model_admin.page_context(request, gettext("Concurrency groups")),
        **quotas.context(model_admin, request),
        "groups": groups,
        "is_truncated": len(found) == SHOWN_GROUPS,
        "is_sampled": is_sampled,
    }
    return TemplateResponse(request, "admin/django_pgqueue/job/groups.html", context)


def _row(
    active: dict[str, Override],
    task_pauses: list[PausedTask],
    list_url: str,
    job: Any,
    waiting: int,
    running: int,
    oldest: float | None,
) -> GroupRow:
    call = call_of(job)
    limits = Limits.of(Group(job.lane, job.lane_limit, job.lane_rate, job.lane_seconds))
    if override := active.get(job.lane):
        limits = override.limits.applied_to(limits)
    return GroupRow(
        key=breakable(call.scrub(job.lane)),
        query=urlencode({"q": group_search(job, call)}),
        waiting=format_count(capped(waiting, COUNTED_JOBS)),
        running=format_count(capped(running, COUNTED_JOBS)),
        limit=_describe(limits, is_ordered=job.lane_limit is None),
        oldest="" if oldest is None else format_duration(oldest),
        reason=_reason(job, call, task_pauses, list_url, is_due=oldest is not None),
        form_query=urlencode({"group": group_search(job, call).removeprefix(GROUP_PREFIX)}),
        is_ordered=job.lane_limit is None,
        is_paused=limits.max_running == 0,
    )


def _reason(job: Any, call: Call, task_pauses: list[PausedTask], list_url: str, *, is_due: bool) -> str:
    """Return why *job*, the next of its group, hasn't started."""
    if job.status == Status.RUNNING:
        return ""
    if pauses_for(job.task_path, task_pauses):
        return gettext("Waiting for task “{task}” to be resumed.").format(task=registry.name_of(job.task_path))
    return wait_reason_html(job, call, list_url, is_short=True) or (gettext("Waiting for a worker.") if is_due else "")


def _describe(limits: Limits, *, is_ordered: bool) -> str:
    if limits.max_running == 0:
        return gettext("paused")
    parts = []
    if is_ordered:
        parts.append(gettext("1, in order"))
    elif limits.max_running is not None:
        parts.append(format_count(limits.max_running))
    if limits.rate is not None:
        values = {"count": format_count(limits.rate.starts), "time": format_duration(limits.rate.seconds)}
        parts.append(gettext("%(count)s per %(time)s") % values)
    return "; ".join(parts)
