"""
Find the jobs of a list that no index serves, such as those of one task.

Among millions of jobs, one statement would take seconds, and keep vacuum from its work meanwhile. So the table is read
in slices, the newest jobs first. A list reads one slice, unless somebody asks for all.
"""

from typing import NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import connections, models

SLICE_ROWS = 50_000


class Found(NamedTuple):
    """The *ids* of jobs, in the order of their list. If this *is_partial*, older jobs may match, too."""

    ids: list[int]
    is_partial: bool = False


def search(rows: models.QuerySet, limit: int, *, everywhere: bool) -> Found:
    """Return up to *limit* of *rows*, the newest first: from the newest slice of their table, or from *everywhere*."""
    table = rows.model.objects.using(rows.db).order_by("-pk").values_list("pk", flat=True)
    ids: list[int] = []
    rest = models.Q()
    while True:
        next_slice_at = table.filter(rest)[SLICE_ROWS:].first()
        in_slice = rest if next_slice_at is None else rest & models.Q(pk__gt=next_slice_at)
        ids += first_ids(rows.filter(in_slice).order_by("-pk"), limit - len(ids))
        if next_slice_at is None or len(ids) == limit:
            return Found(ids)
        if not everywhere:
            return Found(ids, is_partial=True)
        rest = models.Q(pk__lte=next_slice_at)


def first_ids(rows: models.QuerySet, limit: int) -> list[int]:
    """Return the ids of up to *limit* of *rows*. They come as one array, which is read faster than so many rows."""
    try:
        sql, parameters = rows.values("pk")[:limit].query.get_compiler(rows.db).as_sql()
    except EmptyResultSet:
        return []
    with connections[rows.db].cursor() as cursor:
        cursor.execute(f"SELECT ARRAY({sql})", parameters)
        return cursor.fetchone()[0]
