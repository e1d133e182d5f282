"""
Hide the job of a handler from a user who may not see its dead letter, whose arguments, metadata and error it repeats.

Only a subclass's queryset and permission methods tell who that is. They are asked about a *stand-in*: the handler's job
with the ID, task, queue, keys and metadata of the dead letter. Unlike the dead letter, that still exists after a
discard or a prune, and its status and times don't change with a requeue.
"""

import json
from collections.abc import Callable
from copy import copy
from typing import Any

from django.db import connections, models
from django.http import HttpRequest

from django_pgqueue.db.base import fetch
from django_pgqueue.functions import OwnRowExpression
from django_pgqueue.models import Job
from django_pgqueue.models.databases import database_of
from django_pgqueue.models.handlers import dead_letter_id

# The columns in which the stand-in differs. Before 0.24.0, a handler didn't record the queue and the keys.
DEAD_LETTER_COLUMNS = """jsonb_build_object(
           'id', recorded.id,
           'task_path', handler.dead_letter ->> 'task_path',
           'metadata', handler.dead_letter -> 'metadata',
           'queue_name', COALESCE(job.queue_name, handler.dead_letter ->> 'queue_name'),
           'job_key', COALESCE(job.job_key, handler.dead_letter ->> 'job_key'),
           'lane', COALESCE(job.lane, handler.dead_letter ->> 'lane')
       )"""

HANDLER_WITH_DEAD_LETTER = """django_pgqueue_job AS handler
 CROSS JOIN LATERAL (SELECT substring(handler.dead_letter ->> 'job_id' FROM '^[0-9]{1,18}$')::bigint AS id) AS recorded
  LEFT JOIN django_pgqueue_job AS job ON job.id = recorded.id"""


class _HasStandInAmong(OwnRowExpression, models.Func):
    """
    Takes a handler's ID and a subquery of jobs. For that subquery, WITH replaces the table with the stand-in.

    The planner charges this to every job, although only handlers need it, and would spend a second on JIT compilation
    for each slice of a search. It divides the cost of EXISTS by the rows that it expects, so the series lowers that.
    """

    template = f"""EXISTS (WITH django_pgqueue_job AS (
        SELECT stand_in.*
          FROM {HANDLER_WITH_DEAD_LETTER}
         CROSS JOIN LATERAL jsonb_populate_record(handler, {DEAD_LETTER_COLUMNS}) AS stand_in
         WHERE handler.id = %(expressions)s AS visible)"""
    arg_joiner = ") SELECT generate_series(1, 1000) FROM "
    output_field = models.BooleanField()


def without_hidden_handlers(jobs: models.QuerySet) -> models.QuerySet:
    """Return *jobs* without the handlers of the dead letters that their filters exclude."""
    if not jobs.query.has_filters():
        return jobs
    is_visible = _HasStandInAmong("pk", models.Subquery(jobs.order_by().values("pk")))
    return jobs.filter(models.Q(dead_letter__isnull=True) | models.Q(is_visible))


STAND_IN_SQL = f"SELECT {DEAD_LETTER_COLUMNS}::text FROM {HANDLER_WITH_DEAD_LETTER} WHERE handler.id = %(id)s"


def may_view_dead_letter(may_view: Callable[[HttpRequest, Any], bool], request: HttpRequest, obj: Any) -> bool:
    """Return whether the permission method *may_view* accepts the dead letter that *obj* handles, if there is one."""
    if not isinstance(obj, Job) or dead_letter_id(obj) is None:
        return True
    stand_in = copy(obj)  # It keeps the annotations of a subclass.
    for (columns,) in fetch(connections[database_of(obj)], STAND_IN_SQL, {"id": obj.pk}):
        vars(stand_in).update(json.loads(columns))
    return may_view(request, stand_in)
