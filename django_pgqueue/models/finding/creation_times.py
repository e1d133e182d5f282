"""Estimate which IDs the jobs of a period have, so that a search for them needn't read the rest of the table."""

from datetime import datetime, timedelta

from django_pgqueue.db.base import Connection, fetch

from . import table


def likely_first_id(connection: Connection, start: datetime | timedelta) -> int:
    """Return an ID shortly before the jobs created since *start*. A ``timedelta`` means that long ago."""
    return _first_id_since(connection, start) - table.OUT_OF_ORDER_ROWS


def likely_last_id(connection: Connection, end: datetime) -> int:
    """Return an ID shortly after the jobs created until *end*."""
    return _first_id_since(connection, end) + table.OUT_OF_ORDER_ROWS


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
          SELECT id,
                 created_at < COALESCE(%(start)s::timestamptz, statement_timestamp() - %(age)s::interval) AS is_older
            FROM django_pgqueue_job
           WHERE id >= search.low + (search.high - search.low) / 2
           ORDER BY id
           LIMIT 1
      ) AS middle
     WHERE search.low < search.high
)
SELECT max(low) FROM search
"""


def _first_id_since(connection: Connection, start: datetime | timedelta) -> int:
    age, time = (start, None) if isinstance(start, timedelta) else (timedelta(0), start)
    return fetch(connection, FIRST_ID_SQL, {"age": age, "start": time})[0][0] or 0
