"""
Filters for the job list.

No filter runs DISTINCT over the job table. Choices come from settings, imported tasks, indexes and the newest jobs; any
other value can still be given in the URL.

Errors are stored with the attempts, so the two error filters consider only the newest dead letters, as the dead letter
page does.
"""

import sys
from collections.abc import Collection, Iterable, Iterator
from datetime import timedelta
from typing import Any, NamedTuple

from django.apps import apps
from django.contrib import admin
from django.db import connections, models
from django.db.models.functions import Now
from django.http import HttpRequest
from django.utils.translation import gettext, pgettext_lazy
from django.utils.translation import gettext_lazy as _

from django_pgqueue import registry
from django_pgqueue.backend import our_backends
from django_pgqueue.compat import Task
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.scan import scan_queues
from django_pgqueue.models import Job

from . import dead_letters

RECENT_ROWS = 1_000  # jobs sampled for the choices of the task filter
OUT_OF_ORDER_ROWS = 1_000  # margin for concurrent inserts, whose IDs may be out of order

# created_at is not indexed, but IDs increase with time, apart from concurrent inserts. A binary search over the primary
# key finds the first ID of a period in about twenty steps.
FIRST_ID_SQL = """
WITH RECURSIVE search(low, high) AS (
    SELECT min(id), max(id) + 1
      FROM django_pgqueue_job
    UNION ALL
    SELECT CASE WHEN middle.is_older THEN middle.id + 1 ELSE search.low END,
           CASE WHEN middle.is_older THEN search.high ELSE search.low + (search.high - search.low) / 2 END
      FROM search
      CROSS JOIN LATERAL (
          SELECT id, created_at < statement_timestamp() - %(age)s::interval AS is_older
            FROM django_pgqueue_job
           WHERE id >= search.low + (search.high - search.low) / 2
           ORDER BY id
           LIMIT 1
      ) AS middle
     WHERE search.low < search.high
)
SELECT max(low) FROM search
"""


class ExactFilter(admin.SimpleListFilter):
    """An exact-match filter on *field_name*. Its choices are the known values plus the one in the URL."""

    field_name: str

    def known_values(self, model_admin: Any) -> Iterable[str]:
        raise NotImplementedError

    def label(self, value: str, others: Collection[str]) -> str:
        return value

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        requested = self.value()
        values = {*self.known_values(model_admin), *([] if requested is None else [requested])}
        return sorted(((value, self.label(value, values)) for value in values), key=lambda pair: (pair[1], pair[0]))

    def queryset(self, request: HttpRequest, queryset: models.QuerySet) -> models.QuerySet | None:
        value = self.value()
        if value is None:
            return queryset
        # PostgreSQL rejects NUL in strings, so no row can match.
        return queryset.none() if "\x00" in value else self.matching(queryset, value)

    def matching(self, queryset: models.QuerySet, value: str) -> models.QuerySet:
        return queryset.filter(**{self.field_name: value})


class StatusFilter(ExactFilter):
    """Rendered as tabs above the list instead of in the sidebar."""

    title = _("status")
    parameter_name = field_name = "status"
    template = "admin/django_pgqueue/job/no_filter.html"

    def lookups(self, request: HttpRequest, model_admin: Any) -> Any:
        return Status.choices

    def matching(self, queryset: models.QuerySet, value: str) -> models.QuerySet:
        return queryset.filter(with_status(value))


def with_status(status: str) -> models.Q:
    """Return a condition on *status* that matches its partial index. Blocked jobs always have a lane."""
    return models.Q(status=status, lane__isnull=False) if status == Status.BLOCKED else models.Q(status=status)


class QueueFilter(ExactFilter):
    """Offers the queues configured in TASKS and any others that have pending jobs."""

    title = _("queue")
    parameter_name = "queue"
    field_name = "queue_name"

    def known_values(self, model_admin: Any) -> Iterable[str]:
        database = model_admin.database
        for backend in our_backends():
            if backend.uses_database(database):
                yield from backend.queues
        for queue_range in scan_queues(connections[database]):
            yield queue_range.queue_name


class TaskFilter(ExactFilter):
    """
    Offers the tasks that this process has imported and those of the newest jobs.

    Older jobs of a removed task can be found by searching for its path.
    """

    title = _("task")
    parameter_name = "task"
    field_name = "task_path"

    def known_values(self, model_admin: Any) -> Iterable[str]:
        yield from _imported_task_paths()
        newest = Job.objects.using(model_admin.database).order_by("-pk")
        yield from newest.values_list("task_path", flat=True)[:RECENT_ROWS]

    def label(self, value: str, others: Collection[str]) -> str:
        name = registry.name_of(value)
        return name if sum(registry.name_of(other) == name for other in others) == 1 else value


class Period(NamedTuple):
    label: Any
    length: timedelta


class TimeFilter(admin.SimpleListFilter):
    """Filters by creation time, or by failure time when listing failed jobs."""

    parameter_name = "since"
    periods = {
        "hour": Period(pgettext_lazy("period", "Last hour"), timedelta(hours=1)),
        "day": Period(pgettext_lazy("period", "Last 24 hours"), timedelta(days=1)),
        "week": Period(pgettext_lazy("period", "Last 7 days"), timedelta(days=7)),
    }

    def __init__(self, request: HttpRequest, params: dict[str, Any], model: Any, model_admin: Any) -> None:
        self.lists_failed_jobs = request.GET.get("status") == Status.FAILED
        self.title = gettext("time of failure") if self.lists_failed_jobs else gettext("time of creation")
        super().__init__(request, params, model, model_admin)

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [(name, period.label) for name, period in self.periods.items()]

    def queryset(self, request: HttpRequest, queryset: models.QuerySet) -> models.QuerySet | None:
        value = self.value()
        if value is None:
            return queryset
        if value not in self.periods:
            return queryset.none()
        length = self.periods[value].length
        if self.lists_failed_jobs:
            return queryset.filter(finished_at__gte=Now() - length)
        first_id = _first_id_within(connections[queryset.db], length)
        return queryset.filter(pk__gte=first_id, created_at__gte=Now() - length)


class ErrorFilter(ExactFilter):
    """Filters by the error class of the last attempt. Offers choices only when listing failed jobs."""

    title = _("error")
    parameter_name = "error"
    column = "error_class"

    def __init__(self, request: HttpRequest, params: dict[str, Any], model: Any, model_admin: Any) -> None:
        self.lists_failed_jobs = request.GET.get("status") == Status.FAILED
        super().__init__(request, params, model, model_admin)

    def known_values(self, model_admin: Any) -> Iterable[str]:
        return dead_letters.error_classes(connections[model_admin.database]) if self.lists_failed_jobs else ()

    def label(self, value: str, others: Collection[str]) -> str:
        return value.removeprefix("builtins.")

    def matching(self, queryset: models.QuerySet, value: str) -> models.QuerySet:
        return dead_letters.filter_by_last_attempt(queryset, self.column, value)


class FingerprintFilter(ErrorFilter):
    """Used by links from the dead letter page. Errors with the same cause share a fingerprint."""

    title = _("fingerprint")
    parameter_name = "fingerprint"
    column = "fingerprint"

    def known_values(self, model_admin: Any) -> Iterable[str]:
        return ()


def _first_id_within(connection: Connection, length: timedelta) -> int:
    """Return a close lower bound for the IDs of the jobs created within the last *length*."""
    first_id = fetch(connection, FIRST_ID_SQL, {"age": length})[0][0]
    return max(0, (first_id or 0) - OUT_OF_ORDER_ROWS)


def _imported_task_paths() -> Iterator[str]:
    """Yield the paths of the tasks in the installed apps' ``tasks`` modules that are already imported."""
    app_names = {config.name for config in apps.get_app_configs()}
    for module_name, module in list(sys.modules.items()):
        app_name, found, rest = module_name.partition(".tasks")
        if found and app_name in app_names and rest[:1] in ("", "."):
            for value in list(vars(module).values()):
                if issubclass(type(value), Task):  # isinstance() would evaluate lazy objects
                    yield value.module_path
