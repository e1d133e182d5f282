"""
Plain reads of the job table by ID.

On millions of jobs, one statement would take seconds and hold back vacuum, so the table is read in slices.
"""

from collections.abc import Iterable
from typing import Any

from django.apps import apps
from django.core.exceptions import EmptyResultSet
from django.db import connections, models

from django_pgqueue.functions import OwnRowSQL

SLICE_ROWS = 50_000
MAX_ID = 2**63 - 1
OUT_OF_ORDER_ROWS = 1_000  # margin for concurrent inserts, whose IDs may be out of order


class IdList(OwnRowSQL):
    """A subquery for *ids*. One array is much faster to send than a parameter for each ID."""

    def __init__(self, ids: frozenset[int]) -> None:
        self.ids = ids
        super().__init__("SELECT unnest(%s::bigint[])", [f"{{{','.join(map(str, sorted(ids)))}}}"])


def has_id(ids: Iterable[int]) -> models.Q:
    return models.Q(pk__in=IdList(listed) if (listed := frozenset(ids)) else [])


def whole_table(jobs: models.QuerySet) -> Any:
    """Return all jobs in the database of *jobs*. Their model may be a proxy, whose manager hides some."""
    return apps.get_model("django_pgqueue", "Job").objects.using(jobs.db)


def unordered(jobs: models.QuerySet) -> models.QuerySet:
    jobs = jobs.order_by()
    jobs.query.standard_ordering = True  # undoes a reverse(), which order_by() does not
    return jobs


def id_below_slice(jobs: models.QuerySet, size: int, last_id: int = MAX_ID) -> int | None:
    """Return the ID that follows the newest *size* jobs up to *last_id* in the table of *jobs*, if there is one."""
    rows = whole_table(jobs) if last_id == MAX_ID else whole_table(jobs).filter(pk__lte=last_id)
    return rows.order_by("-pk").values_list("pk", flat=True)[size:].first()


def first_ids(rows: models.QuerySet, limit: int | None) -> list[int]:
    """Return the first *limit* IDs of *rows*. One array is faster to fetch than that many rows."""
    # With distinct(), Django also selects the columns of the ordering.
    row = run_with("SELECT ARRAY(SELECT first_id FROM ({}) AS first (first_id))", rows.values("pk")[:limit])
    return row[0] if row else []


def count(rows: models.QuerySet, limit: int) -> int:
    """
    Count *rows*, stopping at *limit*.

    Only the first ordering column is kept. It steers the planner to the index, while an expression after it would force
    reading the table.
    """
    row = run_with("SELECT count(*) FROM ({}) AS counted", rows.order_by(*rows.query.order_by[:1]).values("pk")[:limit])
    return row[0] if row else 0


def run_with(template: str, rows: models.QuerySet) -> tuple | None:
    """Return the first row of *template* with the query of *rows* at ``{}``, or ``None`` if *rows* can't match."""
    if (query := compiled(rows)) is None:
        return None
    with connections[rows.db].cursor() as cursor:
        cursor.execute(template.format(query[0]), query[1])
        return cursor.fetchone()


def compiled(rows: models.QuerySet) -> tuple[str, Any] | None:
    try:
        return rows.query.get_compiler(rows.db).as_sql()
    except EmptyResultSet:
        return None
