"""
Find the jobs of a list that no index serves, such as those of one task.

Among millions of jobs, one statement would take seconds, and keep vacuum from its work meanwhile. So the table is read
in slices, the newest jobs first. A list reads one slice, unless somebody asks for all.
"""

from typing import NamedTuple

from django.db import models

SLICE_ROWS = 50_000


class Found(NamedTuple):
    """The *ids* of jobs, in the order of their list. If this *is_partial*, older jobs may match, too."""

    ids: list[int]
    is_partial: bool = False


def search(rows: models.QuerySet, limit: int, *, everywhere: bool) -> Found:
    """Return up to *limit* of *rows*, the newest first: from the newest slice of their table, or from *everywhere*."""
    table = rows.model.objects.using(rows.db).order_by("-pk").values_list("pk", flat=True)
    matching = rows.order_by("-pk").values_list("pk", flat=True)
    ids: list[int] = []
    rest = models.Q()
    while True:
        next_slice_at = table.filter(rest)[SLICE_ROWS:].first()
        in_slice = rest if next_slice_at is None else rest & models.Q(pk__gt=next_slice_at)
        ids += matching.filter(in_slice)[: limit - len(ids)]
        if next_slice_at is None or len(ids) == limit:
            return Found(ids)
        if not everywhere:
            return Found(ids, is_partial=True)
        rest = models.Q(pk__lte=next_slice_at)
