"""
Read the jobs of a queryset in batches, such that changing one batch doesn't bring further jobs into the selection.

A filter that depends only on each job's own row is evaluated for each batch, which needs little memory. Any other, such
as a subquery with a limit, would match other jobs once the first have changed. It is evaluated once.

Done jobs never change their status, so an action that doesn't apply to them only counts them.

Here and elsewhere, annotations on jobs start with ``pgqueue_``, because they share their names with the project's
relations to jobs and the attributes of its proxies.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import models
from django.db.models import expressions

from django_pgqueue.core.states import Status
from django_pgqueue.db.base import atomic

from . import slices
from .candidates import Candidates, unless_timed_out, uses_projects_index, without_done_index
from .conditions import (
    by_ids,
    depends_only_on_own_row,
    has_selective_index,
    possible_statuses,
    required_attempt,
    without_status_indexes,
)
from .limits import DeferredCall
from .slices import MAX_ID, has_id, whole_table
from .statuses import in_statuses

Batch = dict[int, str]  # The status in which each job was selected, by id.
Row = tuple[int, str]  # One item of a batch.


class _Snapshot(NamedTuple):
    """The ids and statuses of the jobs that meet an action's conditions, and the number of the others."""

    rows: list[Row]
    omitted: int


class Selection:
    """The jobs of *queryset*. The action takes *size* at a time of those in *statuses* that meet *conditions*."""

    def __init__(self, queryset: models.QuerySet, size: int, statuses: Collection[str], **conditions: Any) -> None:
        if not _identifies_jobs(queryset.query):
            raise ValueError("After values(), these rows don't identify jobs. Select the jobs instead.")
        self._queryset = queryset
        self._size = size
        self._conditions = models.Q(status__in=statuses, **conditions)
        self._applies_to_done = Status.DONE in statuses
        self._done = 0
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
        """How many jobs were only counted, because they don't meet the conditions. Read the batches first."""
        return self._done if self._is_lazy else self._snapshot.omitted

    def split(self, rows: Sequence[Row]) -> Iterator[Batch]:
        return (dict(rows[start : start + self._size]) for start in range(0, len(rows), self._size))

    def still_selected(self, ids: set[int]) -> set[int]:
        """Return those of *ids* that match the filters now, whatever their position relative to a slice."""
        jobs = self._queryset.all()
        jobs.query.clear_limits()
        if not jobs.query.combinator:  # Django can't filter a union.
            jobs = without_status_indexes(jobs).filter(pk__in=ids)
        return ids.intersection(jobs.order_by().values_list("pk", flat=True))

    def _read_lazily(self, jobs: models.QuerySet) -> Iterator[Batch]:
        reader = _Reader(jobs, self._size, counts_done=not self._applies_to_done)
        yield from reader.batches()
        self._done = reader.done

    @cached_property
    def _snapshot(self) -> _Snapshot:
        # Compiled on its own: a filter would change what a window sees, and in a subquery Django renames the table.
        # A union can be ordered by the status only if that is selected.
        query = self._queryset.values("pk", "status", *self._queryset.query.distinct_fields).query
        # This only repeats the statuses, in a form that matches the indexes.
        is_plain = not (query.combinator or query.where.contains_over_clause or query.where.contains_aggregate)
        if is_plain and Status.DONE not in (statuses := possible_statuses(self._queryset)):
            query.add_q(in_statuses(statuses))
        try:
            sql, parameters = query.get_compiler(self._table.db).as_sql()
        except EmptyResultSet:
            return _Snapshot([], 0)
        ids = expressions.RawSQL(f"SELECT selected_id FROM ({sql}) AS selected (selected_id)", parameters)
        return _take_snapshot(self._table.filter(pk__in=ids), self._conditions)


class _Reader:
    """
    Go through *jobs* in the order of their IDs, *size* at a time. With *counts_done*, done jobs only add to *done*.

    If a step finds little to change, the next one covers a whole slice, whose done jobs the database counts.
    """

    def __init__(self, jobs: models.QuerySet, size: int, *, counts_done: bool) -> None:
        self._jobs = jobs.order_by()
        self._jobs.query.standard_ordering = True  # undoes a reverse(), which order_by() does not
        self._size = size
        self._counts_done = counts_done
        # Such an index may spare a task's long history. It may be partial, so the planner must see the status.
        first_step = self._jobs.order_by("pk")[:size]
        self._has_projects_index = required_attempt(jobs) is None and uses_projects_index(first_step)
        self._candidates = None if self._has_projects_index else Candidates.of(self._jobs)
        self._may_read_slices = not has_selective_index(jobs)
        self._has_read_slice = False
        self._last_id = -MAX_ID
        self.done = 0

    def batches(self) -> Iterator[Batch]:
        rows = self._rows()
        while batch := dict(islice(rows, self._size)):
            if self._has_read_slice:  # That may be many batches ago. A job that no longer matches is left out.
                batch = dict(by_ids(self._jobs, batch).order_by("pk").values_list("pk", "status"))
            if batch:
                yield batch

    def _rows(self) -> Iterator[Row]:
        ids, rows = self._read_step()
        if len(ids) == self._size:
            self._jobs = self._jobs.filter(exists_already(self._jobs))
        yield from rows
        while len(ids) == self._size:
            self._last_id = ids[-1]
            if self._may_read_slices and len(rows) < self._size / 2:
                yield from self._read_slices(are_dense=ids[-1] - ids[0] < 2 * len(ids))
            ids, rows = self._read_step()
            yield from rows

    def _read_step(self) -> tuple[list[int], list[Row]]:
        """Return the next IDs that were examined, and the jobs to change among them."""
        jobs = self._jobs.order_by("pk").values_list("pk", "status")
        if self._candidates is None:
            jobs = jobs if self._has_projects_index else without_done_index(jobs)
            rows = list(jobs.filter(pk__gt=self._last_id)[: self._size])
            ids = [pk for pk, _ in rows]
        else:
            ids = self._candidates.after(self._last_id, self._size)
            rows = list(by_ids(jobs, ids))
        kept = [(pk, status) for pk, status in rows if not (self._counts_done and status == Status.DONE)]
        self.done += len(rows) - len(kept)
        return ids, kept

    def _read_slices(self, *, are_dense: bool) -> Iterator[Row]:
        """Read a slice of the candidates. If they *are_dense*, ranges of the table are cheaper, while that lasts."""
        if self._candidates is not None and not are_dense:
            if ids := self._candidates.after(self._last_id, slices.SLICE_ROWS):
                yield from self._read_slice(by_ids(self._jobs, ids), ids[-1]).rows
            return
        while True:
            end = min(self._last_id + slices.SLICE_ROWS, MAX_ID)
            found = self._read_slice(without_status_indexes(self._jobs).filter(pk__gt=self._last_id, pk__lte=end), end)
            yield from found.rows
            if found.omitted < slices.SLICE_ROWS / 2:
                return

    def _read_slice(self, jobs: models.QuerySet, end: int) -> _Snapshot:
        """Read *jobs*, which go up to the ID *end*. If that exceeds ``statement_timeout``, leave them to steps."""

        def read() -> _Snapshot:
            with atomic(jobs.db):
                return _take_snapshot(jobs, ~models.Q(status=Status.DONE) if self._counts_done else None)

        if (found := unless_timed_out(jobs.db, read)) is None:
            self._may_read_slices = False
            return _Snapshot([], 0)
        self._last_id, self._has_read_slice = end, True
        self.done += found.omitted
        return found


def _take_snapshot(jobs: models.QuerySet, condition: models.Q | None) -> _Snapshot:
    """Read those of *jobs* that meet *condition*, and count the others, in one statement."""
    listed_id = models.F("pk") if condition is None else models.Case(models.When(condition, then="pk"))
    groups = jobs.values("status", pgqueue_id=listed_id).order_by("pgqueue_id")
    groups.query.select_for_update = False  # PostgreSQL can't lock groups. The action locks what it changes.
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


def oldest_id(jobs: models.QuerySet) -> int | None:
    """Return the lowest ID of *jobs*, which must depend only on their own rows."""
    return next((pk for batch in _Reader(jobs, 1, counts_done=False).batches() for pk in batch), None)


def exists_already(jobs: models.QuerySet) -> models.Q:
    """Return a condition that leaves out the jobs that an action creates: copies, and those of deferred calls."""
    table = whole_table(jobs)
    newest = table.order_by("-pk").values_list("pk", flat=True).first() or 0
    # After loaddata, another job may have the id that a call has reserved.
    calls = DeferredCall.objects.using(jobs.db).exclude(models.Exists(table.filter(pk=models.OuterRef("job_id"))))
    reserved = list(calls.values_list("job_id", flat=True))
    return models.Q(pk__lte=newest) & (~has_id(reserved) if reserved else models.Q())
