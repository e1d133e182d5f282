"""
Read the jobs of a queryset in batches, such that changing one batch doesn't bring further jobs into the selection.

A filter that depends only on each job's own row is evaluated for each batch, which needs little memory. Any other, such
as a subquery with a limit, would match other jobs once the first have changed. It is evaluated once.

Here and elsewhere, annotations on jobs start with ``pgqueue_``, because they share their names with the project's
relations to jobs and the attributes of its proxies.
"""

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import models
from django.db.models import expressions, functions
from django.db.models.sql.where import NothingNode, WhereNode

from django_pgqueue.functions import ClockTimestamp, OwnRowExpression

from .limits import DeferredCall
from .slices import has_id, whole_table

Batch = dict[int, str]  # The status in which each job was selected, by id.

# These add nothing to their operands that an action could change. A subclass may produce any SQL.
_PLAIN_EXPRESSIONS = (
    WhereNode,
    expressions.Col,
    expressions.Value,
    expressions.CombinedExpression,
    expressions.DurationExpression,
    expressions.TemporalSubtraction,
    expressions.ExpressionList,
    expressions.ExpressionWrapper,
    functions.Cast,
    functions.Coalesce,
    functions.Now,
    ClockTimestamp,
)


class _Snapshot(NamedTuple):
    """The ids and statuses of the jobs that meet an action's conditions, and the number of the others."""

    rows: list[tuple[int, str]]
    omitted: int


class Selection:
    """The jobs of *queryset*. The action applies to those that meet *conditions*, and takes *size* at a time."""

    def __init__(self, queryset: models.QuerySet, size: int, **conditions: Any) -> None:
        if not _identifies_jobs(queryset.query):
            raise ValueError("After values(), these rows don't identify jobs. Select the jobs instead.")
        self._queryset = queryset
        self._size = size
        self._conditions = models.Q(**conditions)
        self._table = whole_table(queryset)
        self._is_lazy = depends_only_on_own_row(queryset)

    @property
    def applicable(self) -> models.QuerySet:
        """The jobs that meet the conditions, in a queryset that can be filtered."""
        jobs = self._queryset if self._is_lazy else self._table.filter(has_id(pk for pk, _ in self._snapshot.rows))
        return jobs.filter(self._conditions).order_by()

    def batches(self, *, only_applicable: bool) -> Iterator[Batch]:
        """Yield the jobs in ascending order of their ids, except for those that are `omitted`."""
        if not self._is_lazy:
            return self.split(self._snapshot.rows)
        return self._read_lazily(self.applicable if only_applicable else self._queryset)

    @property
    def omitted(self) -> int:
        """How many jobs were only counted, because they don't meet the conditions."""
        return 0 if self._is_lazy else self._snapshot.omitted

    def split(self, rows: Sequence[tuple[int, str]]) -> Iterator[Batch]:
        return (dict(rows[start : start + self._size]) for start in range(0, len(rows), self._size))

    def still_selected(self, ids: set[int]) -> set[int]:
        """Return those of *ids* that match the filters now, whatever their position relative to a slice."""
        jobs = self._queryset.all()
        jobs.query.clear_limits()
        if not jobs.query.combinator:  # Django can't filter a union.
            jobs = jobs.filter(pk__in=ids)
        return ids.intersection(jobs.order_by().values_list("pk", flat=True))

    def _read_lazily(self, jobs: models.QuerySet) -> Iterator[Batch]:
        rows = jobs.order_by("pk").values_list("pk", "status")
        rows.query.standard_ordering = True  # undoes a reverse(), which order_by() does not
        batch = dict(rows[: self._size])
        if len(batch) == self._size:
            rows = rows.filter(exists_already(jobs))
        while batch:
            yield batch
            batch = dict(rows.filter(pk__gt=max(batch))[: self._size]) if len(batch) == self._size else {}

    @cached_property
    def _snapshot(self) -> _Snapshot:
        # Compiled on its own: a filter would change what a window sees, and in a subquery Django renames the table.
        # A union can be ordered by the status only if that is selected.
        try:
            sql, parameters = (
                self._queryset.values("pk", "status", *self._queryset.query.distinct_fields)
                .query.get_compiler(self._table.db)
                .as_sql()
            )
        except EmptyResultSet:
            return _Snapshot([], 0)
        ids = expressions.RawSQL(f"SELECT selected_id FROM ({sql}) AS selected (selected_id)", parameters)
        id_if_applicable = models.Case(models.When(self._conditions, then="pk"))
        groups = self._table.filter(pk__in=ids).values("status", pgqueue_id=id_if_applicable).order_by("pgqueue_id")
        rows = groups.annotate(pgqueue_count=models.Count("pk")).values_list("pgqueue_id", "status", "pgqueue_count")
        return _Snapshot(
            rows=[(pk, status) for pk, status, _ in rows if pk is not None],
            omitted=sum(count for pk, _, count in rows if pk is None),
        )


def _identifies_jobs(query: Any) -> bool:
    """Return whether selecting the id from *query* gives the jobs that its rows stand for."""
    if query.combinator:  # The parts of a union keep their own columns.
        return all(_starts_with_id(part) and _identifies_jobs(part) for part in query.combined_queries)
    selects_groups = query.is_sliced or query.where.contains_aggregate or query.where.contains_over_clause
    if isinstance(query.group_by, tuple) and selects_groups:  # The id would split each group into its jobs.
        return any(getattr(column, "target", None) is query.model._meta.pk for column in query.group_by)
    return True


def _starts_with_id(query: Any) -> bool:
    return not query.selected or next(iter(query.selected)) in ("pk", "id")


def exists_already(jobs: models.QuerySet) -> models.Q:
    """Return a condition that leaves out the jobs that an action creates: copies, and those of deferred calls."""
    table = whole_table(jobs)
    newest = table.order_by("-pk").values_list("pk", flat=True).first() or 0
    # After loaddata, another job may have the id that a call has reserved.
    calls = DeferredCall.objects.using(jobs.db).exclude(models.Exists(table.filter(pk=models.OuterRef("job_id"))))
    reserved = list(calls.values_list("job_id", flat=True))
    return models.Q(pk__lte=newest) & (~has_id(reserved) if reserved else models.Q())


def depends_only_on_own_row(jobs: models.QuerySet) -> bool:
    """Return whether it is certain that no other job decides whether a job is among *jobs*."""
    query = jobs.query
    if query.is_sliced or query.combinator or query.distinct_fields or query.group_by or query.extra_tables:
        return False
    return len(query.alias_map) <= 1 and _is_of_own_row(query.where)


def _is_of_own_row(node: Any) -> bool:
    if isinstance(node, OwnRowExpression | NothingNode):
        return True
    if isinstance(node, list | tuple | set):
        return all(map(_is_of_own_row, node))
    if not hasattr(node, "as_sql"):  # a constant
        return True
    is_from_django = type(node).__module__.startswith("django.")
    if isinstance(node, models.Lookup):
        return is_from_django and _is_of_own_row([node.lhs, node.rhs])
    is_known = type(node) in _PLAIN_EXPRESSIONS or (is_from_django and isinstance(node, models.Transform))
    return is_known and _is_of_own_row(node.get_source_expressions())
