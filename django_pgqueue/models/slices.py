"""
Read parts of the job table by ID.

On millions of jobs, a single statement would take seconds and hold back vacuum. `scans` therefore reads it in slices.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from django.apps import apps
from django.core.exceptions import EmptyResultSet
from django.db import connections, models

from django_pgqueue.functions import OwnRowSQL

SLICE_ROWS = 50_000
MAX_ID = 2**63 - 1


class Slice(NamedTuple):
    ids: models.Q
    next_id: int | None  # The next slice starts with this ID. None if this is the last.


class IdList(OwnRowSQL):
    """A subquery for *ids*. One array is much faster to send than a parameter for each ID."""

    def __init__(self, ids: frozenset[int]) -> None:
        self.ids = ids
        super().__init__("SELECT unnest(%s::bigint[])", [f"{{{','.join(map(str, sorted(ids)))}}}"])


def whole_table(jobs: models.QuerySet) -> Any:
    """Return all jobs in the database of *jobs*. Their model may be a proxy, whose manager hides some."""
    return apps.get_model("django_pgqueue", "Job").objects.using(jobs.db)


def slice_from(rows: models.QuerySet, last_id: int | None, size: int) -> Slice:
    """Return the range of the newest *size* IDs in the table of *rows*, up to *last_id*."""
    # Without statistics, the planner expects a range with only one bound to be a third of the table.
    rest = models.Q(pk__lte=MAX_ID if last_id is None else last_id)
    table = whole_table(rows) if last_id is None else whole_table(rows).filter(rest)
    next_id = table.order_by("-pk").values_list("pk", flat=True)[size:].first()
    return Slice(rest if next_id is None else rest & models.Q(pk__gt=next_id), next_id)


def has_id(ids: Iterable[int]) -> models.Q:
    """Return a condition for *ids*."""
    return models.Q(pk__in=IdList(frozenset(ids)))


def first_ids(rows: models.QuerySet, limit: int | None) -> list[int]:
    """Return the first *limit* IDs of *rows*. One array is faster to fetch than that many rows."""
    # With distinct(), Django also selects the columns of the ordering.
    return _fetch_value("SELECT ARRAY(SELECT first_id FROM ({}) AS first (first_id))", rows, limit) or []


def count(rows: models.QuerySet, limit: int) -> int:
    """
    Count *rows*, stopping at *limit*.

    Only the first ordering column is kept. It steers the planner to the index, while an expression after it would force
    reading the table.
    """
    return _fetch_value("SELECT count(*) FROM ({}) AS counted", rows.order_by(*rows.query.order_by[:1]), limit) or 0


def _fetch_value(template: str, rows: models.QuerySet, limit: int | None) -> Any:
    try:
        sql, parameters = rows.values("pk")[:limit].query.get_compiler(rows.db).as_sql()
    except EmptyResultSet:
        return None
    with connections[rows.db].cursor() as cursor:
        cursor.execute(template.format(sql), parameters)
        return cursor.fetchone()[0]
