"""The page of the busiest concurrency groups: how many of their jobs wait and run, and what they wait for."""

from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.core.exceptions import PermissionDenied
from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext

from django_pgqueue.core.formatting import capped, format_count, format_duration
from django_pgqueue.core.keys import UNLIMITED
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import fetch
from django_pgqueue.models import Job
from django_pgqueue.models.calls import CALL_COLUMNS, call_of, with_json_text
from django_pgqueue.models.search import group_search
from django_pgqueue.models.statuses import index_scans

from . import quotas
from .job_summary import wait_reason_html
from .readonly import ReadOnlyAdmin

SHOWN_GROUPS = 25
LISTED_GROUPS = 1_000  # these are all examined, and then as many more from a sample
SAMPLE_STRIDE = 100  # the sample contains every group of this many jobs that it passes
READ_JOBS = 1_000  # per group, to rank it and to find its oldest job
COUNTED_JOBS = 10_000

# Only the first READ_JOBS of the shown groups are read from the table; the rest comes from the index of groups. The
# example is the first blocked job that is due, if there is one.
GROUPS_SQL = """
WITH RECURSIVE found(name, place) AS (
    SELECT ''::text, 0
    UNION ALL
    SELECT following.lane, place + 1
      FROM found
     CROSS JOIN LATERAL (
            SELECT lane
              FROM django_pgqueue_job
             WHERE lane > name AND status IN ('pending', 'blocked', 'running')
             ORDER BY lane
            OFFSET CASE WHEN place < %(listed)s THEN 0 ELSE %(stride)s - 1 END
             LIMIT 1
         ) AS following
     WHERE place < 2 * %(listed)s
), busiest AS MATERIALIZED (
    SELECT name
      FROM found
     WHERE place > 0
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
SELECT first.example_id, counted.waiting, counted.running, first.oldest, (SELECT max(place) FROM found) >= %(listed)s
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


def view(model_admin: ReadOnlyAdmin, request: HttpRequest) -> HttpResponse:
    if not model_admin.has_view_permission(request):
        raise PermissionDenied
    if request.method == "POST":
        return quotas.resume(model_admin, request)
    parameters = {
        "listed": LISTED_GROUPS,
        "stride": SAMPLE_STRIDE,
        "shown": SHOWN_GROUPS,
        "read": READ_JOBS,
        "counted": COUNTED_JOBS,
    }
    with index_scans(model_admin.database):
        found = fetch(connections[model_admin.database], GROUPS_SQL, parameters)
        examples = model_admin.get_queryset(request).filter(pk__in=[row[0] for row in found], lane__isnull=False)
        jobs = {job.pk: job for job in with_json_text(examples, columns=CALL_COLUMNS)}
        list_url = model_admin.url("changelist")
        groups = [_row(jobs[job_id], list_url, *counts) for job_id, *counts, _ in found if job_id in jobs]
    context = {
        **model_admin.page_context(request, gettext("Concurrency groups")),
        **quotas.context(model_admin, request),
        "groups": groups,
        "is_truncated": len(found) == SHOWN_GROUPS,
        "is_sampled": any(row[-1] for row in found),
    }
    return TemplateResponse(request, "admin/django_pgqueue/job/groups.html", context)


def _row(job: Any, list_url: str, waiting: int, running: int, oldest: float | None) -> GroupRow:
    call = call_of(job)
    if job.status == Status.BLOCKED:
        reason: str = wait_reason_html(job, call, list_url, with_position=False)
    else:
        reason = "" if oldest is None else gettext("Waiting for a worker.")
    return GroupRow(
        key=call.scrub(job.lane),
        query=urlencode({"q": group_search(job, call)}),
        waiting=format_count(capped(waiting, COUNTED_JOBS)),
        running=format_count(capped(running, COUNTED_JOBS)),
        limit=_limits(job),
        oldest="" if oldest is None else format_duration(oldest),
        reason=reason,
    )


def _limits(job: Job) -> str:
    limits = []
    if job.lane_limit is None:
        limits.append(gettext("1, in order"))
    elif job.lane_limit != UNLIMITED:
        limits.append(format_count(job.lane_limit))
    if job.lane_rate is not None:
        values = {"count": format_count(job.lane_rate), "time": format_duration(job.lane_seconds or 0)}
        limits.append(gettext("%(count)s per %(time)s") % values)
    return "; ".join(limits)
