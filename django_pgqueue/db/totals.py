"""
The running totals behind the counters of the metrics page.

A counter must never fall, but rows of figures are merged, cut to the busiest tasks, and deleted. So before that happens
they are added to the one row of ``django_pgqueue_totals``, which covers all figures before its ``until``. A reader adds
the later rows in the same way, and gets the same values before and after.
"""

from django_pgqueue.core.counters import Totals

from .base import Connection, change, fetch

# One statement, so that both parts have one snapshot.
READ_SQL = """
SELECT NULL::float8 AS at, NULL::bigint AS id, tasks::text FROM django_pgqueue_totals
UNION ALL
SELECT date_part('epoch', at), id, tasks::text
  FROM django_pgqueue_figures
 WHERE at >= COALESCE((SELECT max(until) FROM django_pgqueue_totals), '-infinity')
   AND at < to_timestamp(%(until)s::float8)
 ORDER BY at NULLS FIRST, id
"""

WRITE_SQL = """
INSERT INTO django_pgqueue_totals AS old (id, until, tasks)
VALUES (1, to_timestamp(%(until)s::float8), %(tasks)s::jsonb)
    ON CONFLICT (id) DO UPDATE SET until = EXCLUDED.until, tasks = EXCLUDED.tasks WHERE old.until < EXCLUDED.until
"""


def read(connection: Connection, until: float = float("inf")) -> Totals:
    """Return the stored totals plus the later figures before *until*, in seconds since 1970."""
    totals = Totals()
    for at, _, tasks in fetch(connection, READ_SQL, {"until": until}):
        if at is None:
            totals = Totals(tasks)
        else:
            totals.add_json(tasks, at)
    return totals


def advance(connection: Connection, until: float) -> None:
    """Add the figures before *until* to the stored totals. Only one transaction at a time may do this."""
    change(connection, WRITE_SQL, {"until": until, "tasks": read(connection, until).to_json()})
