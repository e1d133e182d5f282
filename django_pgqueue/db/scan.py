"""
Find out which queues and priorities have pending jobs, without reading all the jobs.

The pending jobs of one queue and priority form a *range* of the pending index, ordered by ``(available_at, id)``. A
*scan* is a loose index scan: it skips from range to range and reads the first row of each. A caller that already knows
some ranges can scan a time window of each, plus the gaps between them.

Skipping costs a few pages per range, which adds up if hundreds of ranges have only future jobs. A scan with a
*lookahead* ignores unknown ranges in which no job is due soon. PostgreSQL then filters their entries inside the index,
where one page holds more than a hundred. This is cheaper unless a range is *crowded* with future jobs.

The index keeps the entries of finished jobs until vacuum removes them, which a long transaction prevents, and every
index scan has to step over them. Each range therefore has a *cursor*, an index position before which no pending job was
seen. Claims start there.

Parameters here and in `claim` are wrapped in subselects, as in ``LIMIT (SELECT %(limit)s)``, to hide their values from
the planner. If it saw a short array or a small limit, it would prefer a custom plan to the prepared statement's generic
plan and replan on every execution, which takes longer than running the statement.
"""

from collections.abc import Collection, Iterable, Sequence
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

from .base import Connection, fetch
from .limits import offers

PRIORITY_BOUND = 2**15 + 1  # more than the column can hold
CROWDED_JOBS = 500  # the index entries of this many jobs take about as long to read as to skip
MAX_COUNTED_JOBS = 250_000  # by one call of `crowded`


class QueueRange(NamedTuple):
    """
    The pending jobs of one queue and priority. The first of them is due in *due_in* seconds.

    Claims start at (*cursor_at*, *cursor_id*). If the cursor is too far ahead, they miss jobs until a later scan finds
    them. Times are Unix timestamps from the database clock, because a datetime cannot represent ``infinity``.
    """

    queue_name: str
    priority: int
    first_available_at: float
    first_id: int
    due_in: float
    cursor_at: float = float("-inf")
    cursor_id: int = 0


class ScanWindow(NamedTuple):
    """The part of a known range to scan: the jobs that are due between *since* and *until*, inclusive."""

    queue_name: str
    priority: int
    since: float = float("-inf")
    until: float = float("inf")


class ScanResult(NamedTuple):
    """
    The ranges found, and the database *clock*. For a known range, the first job is the first in its window.

    *check_due_at* is when the next admission check is due, and *offered_at* is when the oldest offer was made (see
    `limits.admission`). Each is ``inf`` if there is none. Unknown ranges were searched for jobs due by *until*.
    """

    ranges: list[QueueRange]
    clock: float
    check_due_at: float = float("inf")
    offered_at: float = float("inf")
    until: float = float("inf")


# The first job in the window of each known range.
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
    """Return the query for the first job within the lookahead, in index order, that meets *condition*."""
    return f"""
        SELECT queue_name, priority, available_at, id
          FROM upcoming
         WHERE {condition}
         ORDER BY queue_name, priority DESC, available_at, id
         LIMIT 1"""


# The unknown ranges of the queues that the caller named. A gap lies above, between or below a queue's known priorities.
# Each recursive step finds the next range in the same gap.
_WITHIN_SQL = f"""
within AS (
    SELECT first.*, gap.above
      FROM unnest(
               (SELECT %(gap_queues)s::text[]), (SELECT %(gap_below)s::int[]), (SELECT %(gap_above)s::int[])
           ) AS gap(queue_name, below, above)
     CROSS JOIN LATERAL ({_first("queue_name = gap.queue_name AND priority < gap.below AND priority > gap.above")}
     ) AS first
    UNION ALL
    SELECT following.*, prev.above
      FROM within AS prev
     CROSS JOIN LATERAL ({_first("queue_name = prev.queue_name AND priority < prev.priority AND priority > prev.above")}
     ) AS following
)
"""

# All ranges of the queues that the caller did not name. In the database's collation order, each gap lies *after* one
# named queue and *before* the next. The next range in a gap is a lower priority of the same queue, or else the highest
# priority of the next queue. The last gap has no *before* and needs its own condition, because no string sorts after
# all others.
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
    SELECT following.*, prev.before
      FROM outside AS prev
     CROSS JOIN LATERAL (
        SELECT candidate.*
          FROM (
            ({_first("queue_name = prev.queue_name AND priority < prev.priority")})
            UNION ALL
            ({_first("queue_name > prev.queue_name AND queue_name < prev.before")})
            UNION ALL
            ({_first("queue_name > prev.queue_name AND prev.before IS NULL")})
          ) AS candidate
         ORDER BY candidate.queue_name, candidate.priority DESC
         LIMIT 1
     ) AS following
)
"""

# All ranges of the *listed* queues. Since PostgreSQL 17, ANY reads an index page once for all the names on it.
_IS_LISTED = "queue_name = ANY((SELECT %(listed)s::text[])::text[])"
_LISTED_SQL = f"""
outside AS (
    ({_first(_IS_LISTED)})
    UNION ALL
    SELECT following.*
      FROM outside AS prev
     CROSS JOIN LATERAL (
        SELECT candidate.*
          FROM (
            ({_first("queue_name = prev.queue_name AND priority < prev.priority")})
            UNION ALL
            ({_first(f"queue_name > prev.queue_name AND {_IS_LISTED}")})
          ) AS candidate
         ORDER BY candidate.queue_name, candidate.priority DESC
         LIMIT 1
     ) AS following
)
"""

_PENDING_SQL = "SELECT queue_name, priority, available_at, id FROM django_pgqueue_job WHERE status = 'pending'"
_DUE_SOON = "AND available_at <= (SELECT statement_timestamp() + make_interval(secs => %(lookahead)s::float8))"

# Three rows without a queue name. Their priority column holds the position of their value in `ScanResult`.
_CLOCKS_SQL = f"""
SELECT NULL, 1, date_part('epoch', clock_timestamp()), NULL
UNION ALL
SELECT NULL, 2, date_part('epoch', min(due_at)), NULL
  FROM django_pgqueue_lanecall
 WHERE due_at >= to_timestamp((SELECT %(checks_since)s::float8))
UNION ALL
SELECT NULL, 3, date_part('epoch', min(made_at)), NULL FROM ({offers.OLDEST_OFFERS_SQL}) AS served
"""


@cache
def scan_sql(*, all_queues: bool, excludes_jobs: bool = False, has_lookahead: bool = False) -> str:
    """
    Return the scan statement. Unless it covers *all_queues*, it does not visit the ranges of unnamed queues.

    The conditions for *excludes_jobs* and *has_lookahead* are rarely needed, so the usual statements do without them.
    """
    excluded = "AND id <> ALL(%(excluded_ids)s::bigint[])" if excludes_jobs else ""
    outside_cte = f", {_OUTSIDE_SQL}" if all_queues else f", {_LISTED_SQL}" if has_lookahead else ""
    outside_rows = "UNION ALL SELECT queue_name, priority, available_at, id FROM outside" if outside_cte else ""
    return f"""
-- NOT MATERIALIZED: PostgreSQL inlines these at each use, so each use is a separate index lookup.
WITH RECURSIVE pending AS NOT MATERIALIZED (
    {_PENDING_SQL} {excluded}
), upcoming AS NOT MATERIALIZED (
    {_PENDING_SQL} {excluded} {_DUE_SOON if has_lookahead else ""}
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
SCAN_AHEAD_SQL = scan_sql(all_queues=True, has_lookahead=True)
SCAN_QUEUES_AHEAD_SQL = scan_sql(all_queues=False, has_lookahead=True)


def scan_queues(connection: Connection, queue_names: Sequence[str] | None = None) -> list[QueueRange]:
    """Return every range with a pending job, due or not, in *queue_names* or in all queues. Take no locks."""
    return scan_windows(connection, (), queue_names).ranges


def waiting_queues(connection: Connection) -> set[str]:
    """Return the queues that have a pending or blocked job. For tests only: it reads all such jobs."""
    query = "SELECT DISTINCT queue_name FROM django_pgqueue_job WHERE status IN ('pending', 'blocked')"
    return {name for (name,) in fetch(connection, query, {})}


def scan_windows(
    connection: Connection,
    known: Sequence[ScanWindow],
    queue_names: Sequence[str] | None = None,
    excluded: Iterable[str] = (),
    excluded_ids: Collection[int] = (),
    checks_since: float = float("-inf"),
    lookahead_seconds: float | None = None,
) -> ScanResult:
    """
    Scan the windows of the *known* ranges, and find the unknown ranges. Take no locks.

    Unknown ranges are searched for in *queue_names* or, by default, in all queues except *excluded*. With
    *lookahead_seconds*, only those with a job due within that time are found. The jobs *excluded_ids* and admission
    checks due before *checks_since* are ignored.
    """
    statement = scan_sql(
        all_queues=queue_names is None, excludes_jobs=bool(excluded_ids), has_lookahead=lookahead_seconds is not None
    )
    parameters = scan_parameters(known, queue_names, excluded, lookahead_seconds)
    parameters |= {"excluded_ids": list(excluded_ids), "checks_since": checks_since}
    rows = fetch(connection, statement, parameters)
    times = {position: float("inf") if at is None else at for name, position, at, _ in rows if name is None}
    ranges = [
        QueueRange(name, priority, at, job_id, at - times[1]) for name, priority, at, job_id in rows if name is not None
    ]
    until = float("inf") if lookahead_seconds is None else times[1] + lookahead_seconds
    return ScanResult(ranges, times[1], times[2], times[3], until)


def scan_parameters(
    known: Sequence[ScanWindow],
    queue_names: Sequence[str] | None = None,
    excluded: Iterable[str] = (),
    lookahead_seconds: float | None = None,
) -> dict[str, Any]:
    """Return the parameters of a scan: the windows of the known ranges, and the gaps between those ranges."""
    priorities: dict[str, list[int]] = {name: [] for name in queue_names or () if lookahead_seconds is None}
    for window in known:
        priorities.setdefault(window.queue_name, []).append(window.priority)
    gaps = [gap for name, known_priorities in priorities.items() for gap in _gaps(name, known_priorities)]
    return {
        "queue_names": [window.queue_name for window in known],
        "priorities": [window.priority for window in known],
        "since": [window.since for window in known],
        "until": [window.until for window in known],
        "gap_queues": [name for name, _, _ in gaps],
        "gap_below": [below for _, below, _ in gaps],
        "gap_above": [above for _, _, above in gaps],
        "skipped": sorted({*priorities, *excluded}) if queue_names is None else [],
        "listed": [name for name in queue_names or () if name not in priorities],
        "lookahead": lookahead_seconds,
        "checks_since": float("-inf"),
        **offers.served(queue_names, excluded),
    }


def _gaps(queue_name: str, priorities: list[int]) -> Iterable[tuple[str, int, int]]:
    """Yield the non-empty gaps around *priorities* as (queue name, upper bound, lower bound), both exclusive."""
    bounds = [PRIORITY_BOUND, *sorted(set(priorities), reverse=True), -PRIORITY_BOUND]
    return ((queue_name, below, above) for below, above in pairwise(bounds) if below - above > 1)


CROWDED_SQL = """
SELECT known.queue_name, known.priority
  FROM unnest((SELECT %(queue_names)s::text[]), (SELECT %(priorities)s::smallint[])) AS known(queue_name, priority)
 CROSS JOIN LATERAL (
        SELECT
          FROM django_pgqueue_job
         WHERE status = 'pending'
           AND queue_name = known.queue_name
           AND priority = known.priority
           AND available_at > statement_timestamp()
         ORDER BY available_at, id
        OFFSET (SELECT %(jobs)s::bigint)
         LIMIT 1
     ) AS surplus
"""


def crowded(connection: Connection, ranges: Collection[QueueRange]) -> set[tuple[str, int]]:
    """
    Return the queue and priority of those *ranges* that have more than CROWDED_JOBS future jobs.

    With very many ranges the threshold is lower, to bound the duration of the statement.
    """
    parameters = {
        "queue_names": [each.queue_name for each in ranges],
        "priorities": [each.priority for each in ranges],
        "jobs": min(CROWDED_JOBS, MAX_COUNTED_JOBS // max(len(ranges), 1)),
    }
    return {(name, priority) for name, priority in fetch(connection, CROWDED_SQL, parameters)}
