"""Record bulk job actions in the admin history."""

from collections.abc import Iterable
from typing import Any

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import connections, router
from django.http import HttpRequest

from django_pgqueue.db.base import change
from django_pgqueue.models import Job

# Writes the same rows as LogEntry.objects.log_actions() without building model instances. That cuts the CPU time of a
# bulk requeue to about 40%, which matters when one request changes hundreds of thousands of jobs.
HISTORY_SQL = """
INSERT INTO django_admin_log (
    action_time, user_id, content_type_id, object_id, object_repr, action_flag, change_message
)
SELECT clock_timestamp(), %(user_id)s, %(content_type_id)s, entry.object_id, entry.object_repr,
       %(action_flag)s, %(message)s
  FROM unnest(%(object_ids)s::text[], %(object_reprs)s::text[]) AS entry(object_id, object_repr)
"""


def log_many(user_id: Any, model: type[Job], database: str, job_ids: Iterable[int], message: str) -> None:
    """Add a history entry by *user_id* for each of the jobs *job_ids* in *database*. *model* may be a proxy."""
    jobs = model._base_manager.using(database).filter(pk__in=job_ids).order_by("pk")
    connection = connections[router.db_for_write(LogEntry)]
    if connection.vendor != "postgresql":
        LogEntry.objects.log_actions(user_id, jobs.only("task_path"), CHANGE, message)
        return
    rows = jobs.values_list("pk", "task_path")
    parameters = {
        "user_id": LogEntry._meta.get_field("user").get_db_prep_save(user_id, connection),
        "content_type_id": ContentType.objects.get_for_model(model, for_concrete_model=False).pk,
        "action_flag": CHANGE,
        "message": message,
        "object_ids": [str(pk) for pk, _ in rows],
        "object_reprs": [Job.title(pk, task_path)[:200] for pk, task_path in rows],
    }
    change(connection, HISTORY_SQL, parameters)


def operator_name(request: HttpRequest) -> str:
    """Return the name under which changes are recorded. A username may be any value, such as a phone number."""
    return str(request.user.get_username())
