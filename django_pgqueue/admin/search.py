"""
Find the jobs of a list that no index serves, such as those of one task.

Among millions of jobs, one statement would take seconds, and keep vacuum from its work meanwhile. So the table is read
in slices, the newest jobs first. A list reads one slice, unless somebody asks for all.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import connections, models

SLICE_ROWS = 50_000


class Found(NamedTuple):
    """The *ids* of jobs, in the order of their list. If this *is_partial*, older jobs may match, too."""

    ids: list[int]
    is_partial: bool = False


class Slice(NamedTuple):
    ids: models.Q
    is_oldest: bool


def slices(rows: models.QuerySet) -> Iterator[Slice]:
    """Yield the slices of the table that has *rows*, the newest first."""
    table = rows.model.objects.using(rows.db).order_by("-pk").values_list("pk", flat=True)
    rest = models.Q()
    while (next_at := table.filter(rest)[SLICE_ROWS:].first()) is not None:
        yield Slice(rest & models.Q(pk__gt=next_at), is_oldest=False)
        rest = models.Q(pk__lte=next_at)
    yield Slice(rest, is_oldest=True)


def search(rows: models.QuerySet, limit: int, *, everywhere: bool) -> Found:
    """Return up to *limit* of *rows*, the newest first: from the newest slice of their table, or from *everywhere*."""
    ids: list[int] = []
    for piece in slices(rows):
        ids += first_ids(rows.filter(piece.ids).order_by("-pk"), limit - len(ids))
        if len(ids) == limit:
            break
        if not everywhere:
            return Found(ids, is_partial=not piece.is_oldest)
    return Found(ids)


def first_ids(rows: models.QuerySet, limit: int) -> list[int]:
    """Return the ids of up to *limit* of *rows*. They come as one array, which is read faster than so many rows."""
    return _ask("SELECT ARRAY({})", rows, limit) or []


def count(rows: models.QuerySet, limit: int) -> int:
    """
    Count up to *limit* of *rows*.

    The first column of their order leads the planner to its index. For an expression after it, the table would be read.
    """
    return _ask("SELECT count(*) FROM ({}) AS counted", rows.order_by(*rows.query.order_by[:1]), limit) or 0


def _ask(question: str, rows: models.QuerySet, limit: int) -> Any:
    try:
        sql, parameters = rows.values("pk")[:limit].query.get_compiler(rows.db).as_sql()
    except EmptyResultSet:
        return None
    with connections[rows.db].cursor() as cursor:
        cursor.execute(question.format(sql), parameters)
        return cursor.fetchone()[0]
