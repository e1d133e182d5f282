"""
Search the job table for filters that no index supports, such as the task.

On millions of jobs, a single statement would take seconds and hold back vacuum. The table is therefore read in slices,
newest first. A list reads only the first slice unless the user asks for a full search.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from django.apps import apps
from django.core.exceptions import EmptyResultSet
from django.db import connections, models

from django_pgqueue.functions import OwnRowSQL

SLICE_ROWS = 50_000


class SearchResult(NamedTuple):
    """The matching *ids* in list order. If *is_partial*, jobs that were not searched may also match."""

    ids: list[int]
    is_partial: bool = False


class Slice(NamedTuple):
    ids: models.Q
    is_last: bool  # With this slice, the whole table has been read.


def whole_table(jobs: models.QuerySet) -> Any:
    """Return all jobs in the database of *jobs*. Their model may be a proxy, whose manager hides some."""
    return apps.get_model("django_pgqueue", "Job").objects.using(jobs.db)


def slices(rows: models.QuerySet, last_id: int | None = None) -> Iterator[Slice]:
    """Yield primary key ranges of SLICE_ROWS rows that cover the table of *rows* up to *last_id*, newest first."""
    table = whole_table(rows).order_by("-pk").values_list("pk", flat=True)
    rest = models.Q() if last_id is None else models.Q(pk__lte=last_id)
    while (boundary := table.filter(rest)[SLICE_ROWS:].first()) is not None:
        yield Slice(rest & models.Q(pk__gt=boundary), is_last=False)
        rest = models.Q(pk__lte=boundary)
    yield Slice(rest, is_last=True)


def slices_to_search(rows: models.QuerySet, *, everywhere: bool, last_id: int | None) -> Iterator[Slice]:
    """Yield all slices for a search *everywhere*. Otherwise yield the newest, or the one that ends at *last_id*."""
    if everywhere:
        yield from slices(rows)
        return
    newest = next(slices(rows))
    if last_id is None or newest.is_last:
        yield newest
    else:
        yield next(slices(rows, last_id))._replace(is_last=False)  # It leaves out the newer jobs.


def search(rows: models.QuerySet, limit: int, *, everywhere: bool, last_id: int | None = None) -> SearchResult:
    """Return up to *limit* of *rows*, newest first, from the `slices_to_search`."""
    ids: list[int] = []
    for piece in slices_to_search(rows, everywhere=everywhere, last_id=last_id):
        ids += first_ids(rows.filter(piece.ids).order_by("-pk"), limit - len(ids))
        if len(ids) == limit:
            break
        if not everywhere:
            return SearchResult(ids, is_partial=not piece.is_last)
    return SearchResult(ids)


def has_id(ids: Iterable[int]) -> models.Q:
    """Return a condition for *ids*. One array is much faster to send than a parameter for each ID."""
    return models.Q(pk__in=OwnRowSQL("SELECT unnest(%s::bigint[])", [f"{{{','.join(map(str, ids))}}}"]))


def first_ids(rows: models.QuerySet, limit: int) -> list[int]:
    """Return the first *limit* IDs of *rows*. One array is faster to fetch than that many rows."""
    return _fetch_value("SELECT ARRAY({})", rows, limit) or []


def count(rows: models.QuerySet, limit: int) -> int:
    """
    Count *rows*, stopping at *limit*.

    Only the first ordering column is kept. It steers the planner to the index, while an expression after it would force
    reading the table.
    """
    return _fetch_value("SELECT count(*) FROM ({}) AS counted", rows.order_by(*rows.query.order_by[:1]), limit) or 0


def _fetch_value(template: str, rows: models.QuerySet, limit: int) -> Any:
    try:
        sql, parameters = rows.values("pk")[:limit].query.get_compiler(rows.db).as_sql()
    except EmptyResultSet:
        return None
    with connections[rows.db].cursor() as cursor:
        cursor.execute(template.format(sql), parameters)
        return cursor.fetchone()[0]
