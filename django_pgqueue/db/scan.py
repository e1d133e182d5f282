"""
Find the jobs that wait, without reading all of them.

The jobs of one queue and one priority form a *band*: one exact range of the pending index, ordered by
``(available_at, id)``. A *sweep* skips through that index from band to band and reads the first row of each. A caller
that knows some bands already can sweep parts of these, and the gaps between them.

The index keeps the entries of ended jobs until vacuum removes them, which a long transaction prevents, and every scan
walks over them. So a band has a *floor*, a position in the index below which no pending job was seen: claims begin
there.

The values in these statements, and in those of `claim`, stand in subselects, as in ``LIMIT (SELECT %(limit)s)``, which
hide them from the planner. For a prepared statement PostgreSQL keeps one plan. If the planner saw a short array or a
small limit, it would take a plan for just these values to be cheaper, and make a new one each time, which takes longer
than the statement itself.
"""

from collections.abc import Collection, Iterable, Sequence
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

from .base import Connection, fetch
from .limits import offers

PRIORITY_BOUND = 2**15 + 1  # more than the column can hold


class QueueRange(NamedTuple):
    """
    The pending jobs of one queue and priority. The first of them may run in *due_in* seconds.

    A claim begins at the floor, (*floor_at*, *floor_id*). If that is too high, the claim misses jobs, which a later
    sweep finds. Moments are seconds since 1970 by the database's clock, because no datetime can be ``infinity``.
    """

    queue_name: str
    priority: int
    first_available_at: float
    first_id: int
    due_in: float
    cursor_at: float = float("-inf")
    cursor_id: int = 0


class ScanWindow(NamedTuple):
    """The part of a known band to look at: jobs that are available from *since* to *until*, both included."""

    queue_name: str
    priority: int
    since: float = float("-inf")
    until: float = float("inf")


class ScanResult(NamedTuple):
    """
    The bands that were found, and the database's *clock*. The first job of a known band is that of its part.

    *called_at* is when to check a lane, and *offered_at* when the oldest offer was made; see `lanes`. ``inf`` for none.
    """

    ranges: list[QueueRange]
    clock: float
    check_due_at: float = float("inf")
    offered_at: float = float("inf")


# The first job in a part of each known band.
_KNOWN_SQL = """
SELECT known.queue_name, known.priority, first.available_at, first.id
  FROM unnest(
           (SELECT %(queue_names)s::text[]), (SELECT %(priorities)s::smallint[]),
           (SELECT %(since)s::float8[]), (SELECT %(until)s::float8[])
       ) AS known(queue_name, priority, since, until)
 CROSS JOIN LATERAL (
        SELECT available_at, id
          FROM pending
         WHERE queue_name = known.queue_name
           AND priority = known.priority
           AND available_at BETWEEN to_timestamp(known.since) AND to_timestamp(known.until)
         ORDER BY available_at, id
         LIMIT 1
     ) AS first
"""


def _first(condition: str) -> str:
    """Return the query for the first pending job, in the order of the index, that meets *condition*."""
    return f"""
        SELECT queue_name, priority, available_at, id
          FROM pending
         WHERE {condition}
         ORDER BY queue_name, priority DESC, available_at, id
         LIMIT 1"""


# The unknown bands of the queues that the caller has named. A gap lies above, between or below the known priorities of
# a queue. Each step finds the next band in the same gap.
_WITHIN_SQL = f"""
within AS (
    SELECT first.*, gap.above
      FROM unnest(
               (SELECT %(gap_queues)s::text[]), (SELECT %(gap_below)s::int[]), (SELECT %(gap_above)s::int[])
           ) AS gap(queue_name, below, above)
     CROSS JOIN LATERAL ({_first("queue_name = gap.queue_name AND priority < gap.below AND priority > gap.above")}
     ) AS first
    UNION ALL
    SELECT following.*, band.above
      FROM within AS band
     CROSS JOIN LATERAL ({_first("queue_name = band.queue_name AND priority < band.priority AND priority > band.above")}
     ) AS following
)
"""

# All bands of the queues that the caller has not named. The named ones are skipped: in the database's own order of
# names, each gap lies *after* one of them and *before* the next. The next band in a gap is a lower priority of the same
# queue, else the highest of the next queue. The last gap has no *before*, and a condition of its own, because no text
# is greater than all others.
_OUTSIDE_SQL = f"""
outside AS (
    SELECT first.*, gap.before
      FROM (
        SELECT COALESCE(lag(name) OVER (ORDER BY name), '') AS after, name AS before
          FROM unnest((SELECT %(skipped)s::text[])) AS name
        UNION ALL
        SELECT COALESCE(max(name), ''), NULL
          FROM unnest((SELECT %(skipped)s::text[])) AS name
      ) AS gap
     CROSS JOIN LATERAL (
        ({_first("queue_name > gap.after AND queue_name < gap.before")})
        UNION ALL
        ({_first("queue_name > gap.after AND gap.before IS NULL")})
     ) AS first
    UNION ALL
    SELECT following.*, band.before
      FROM outside AS band
     CROSS JOIN LATERAL (
        SELECT candidate.*
          FROM (
            ({_first("queue_name = band.queue_name AND priority < band.priority")})
            UNION ALL
            ({_first("queue_name > band.queue_name AND queue_name < band.before")})
            UNION ALL
            ({_first("queue_name > band.queue_name AND band.before IS NULL")})
          ) AS candidate
         ORDER BY candidate.queue_name, candidate.priority DESC
         LIMIT 1
     ) AS following
)
"""

# Three rows have no queue. In the place of the priority they have the position of their value in a `ScanResult`.
_CLOCKS_SQL = f"""
SELECT NULL, 1, date_part('epoch', clock_timestamp()), NULL
UNION ALL
SELECT NULL, 2, date_part('epoch', min(due_at)), NULL
  FROM django_pgqueue_lanecall
 WHERE due_at >= to_timestamp((SELECT %(called_since)s::float8))
UNION ALL
SELECT NULL, 3, date_part('epoch', min(made_at)), NULL FROM ({offers.OLDEST_OFFERS_SQL}) AS served
"""


@cache
def scan_sql(*, all_queues: bool, excludes_jobs: bool = False) -> str:
    """
    Return the scan statement. Unless it covers *all_queues*, it does not visit the ranges of unnamed queues.

    The condition that *excludes_jobs* is rarely needed, so the usual statements do without it.
    """
    excluded = "AND id <> ALL(%(excluded_ids)s::bigint[])" if excludes_jobs else ""
    outside_cte = f", {_OUTSIDE_SQL}" if all_queues else ""
    outside_rows = "UNION ALL SELECT queue_name, priority, available_at, id FROM outside" if all_queues else ""
    return f"""
-- NOT MATERIALIZED: PostgreSQL inlines this at each use, so each use is a separate index lookup.
WITH RECURSIVE pending AS NOT MATERIALIZED (
    SELECT queue_name, priority, available_at, id FROM django_pgqueue_job WHERE status = 'pending' {excluded}
), {_WITHIN_SQL} {outside_cte}
SELECT queue_name, priority, date_part('epoch', available_at), id
  FROM (
    {_KNOWN_SQL}
    UNION ALL
    SELECT queue_name, priority, available_at, id FROM within
    {outside_rows}
  ) AS found
UNION ALL
{_CLOCKS_SQL}
"""


SCAN_SQL = scan_sql(all_queues=True)
SCAN_QUEUES_SQL = scan_sql(all_queues=False)


def scan_queues(connection: Connection, queue_names: Sequence[str] | None = None) -> list[QueueRange]:
    """Return every band with a pending job, due or not, of all queues or of *queue_names*. Locks nothing."""
    return scan_windows(connection, (), queue_names).ranges


def waiting_queues(connection: Connection) -> set[str]:
    """Return the queues with a pending or blocked job. For tests: it reads all these jobs."""
    query = "SELECT DISTINCT queue_name FROM django_pgqueue_job WHERE status IN ('pending', 'blocked')"
    return {name for (name,) in fetch(connection, query, {})}


def scan_windows(
    connection: Connection,
    known: Sequence[ScanWindow],
    queue_names: Sequence[str] | None = None,
    excluded: Iterable[str] = (),
    excluded_ids: Collection[int] = (),
    checks_since: float = float("-inf"),
) -> ScanResult:
    """
    Look at parts of the *known* bands, and find those that are not known. Locks nothing.

    Unknown bands are looked for in *queue_names*, or without these in all queues but the *excluded*. Jobs whose ids are
    *excluded_ids* are not seen, nor calls of lanes that were due before *called_since*.
    """
    parameters = scan_parameters(known, queue_names, excluded)
    parameters |= {"excluded_ids": list(excluded_ids), "called_since": checks_since}
    rows = fetch(connection, scan_sql(all_queues=queue_names is None, excludes_jobs=bool(excluded_ids)), parameters)
    times = {position: float("inf") if at is None else at for name, position, at, _ in rows if name is None}
    ranges = [
        QueueRange(name, priority, at, job_id, at - times[1]) for name, priority, at, job_id in rows if name is not None
    ]
    return ScanResult(ranges, times[1], times[2], times[3])


def scan_parameters(
    known: Sequence[ScanWindow], queue_names: Iterable[str] | None = None, excluded: Iterable[str] = ()
) -> dict[str, Any]:
    """Return the parameters of the sweep: the parts of the known bands, and the gaps between these bands."""
    priorities: dict[str, list[int]] = {name: [] for name in queue_names or ()}
    for part in known:
        priorities.setdefault(part.queue_name, []).append(part.priority)
    gaps = [gap for name, those_known in priorities.items() for gap in _gaps(name, those_known)]
    return {
        "queue_names": [part.queue_name for part in known],
        "priorities": [part.priority for part in known],
        "since": [part.since for part in known],
        "until": [part.until for part in known],
        "gap_queues": [name for name, _, _ in gaps],
        "gap_below": [below for _, below, _ in gaps],
        "gap_above": [above for _, _, above in gaps],
        "skipped": sorted({*priorities, *excluded}) if queue_names is None else [],
        "called_since": float("-inf"),
        **offers.served(queue_names, excluded),
    }


def _gaps(queue_name: str, priorities: list[int]) -> Iterable[tuple[str, int, int]]:
    """Yield the gaps around *priorities* that are not empty: the queue, and the priorities that bound the gap."""
    bounds = [PRIORITY_BOUND, *sorted(set(priorities), reverse=True), -PRIORITY_BOUND]
    return ((queue_name, below, above) for below, above in pairwise(bounds) if below - above > 1)
