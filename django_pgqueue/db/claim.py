"""
Claim jobs that may run now.

`claim` visits the bands that a sweep has found, in the order given. It reads rows off the pending index one by one
until it has enough, so it locks none beyond its limit, and sorts and joins nothing. A band is the pending jobs of one
queue and priority, and its floor is where claims begin; `scan_queues` says more, and why the values stand in subselects.

A job that had to wait for its lane is admitted as *express*. It joins the end of its band like any other, but some
claims take such jobs first. Otherwise each job of an order would wait for the whole backlog of its queue.
"""

from collections.abc import Collection, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple

from django_pgqueue.core.outcomes import Claim, ClaimedJob

from .base import Connection, fetch
from .batches import Refused, savepoint, write_isolating_errors
from .fence import TOKEN
from .scan import QueueRange, scan_queues

# The fields of a `ClaimedJob` in their order, but for *claimed_by*, which the caller knows. date_part() computes with
# floats; EXTRACT would compute with decimals, which takes longer.
CLAIMED_COLUMNS = f"""
          id, claim_version, {TOKEN}, backend, queue_name, task_path, args::text, kwargs::text, priority,
          attempts, max_attempts, snoozes, date_part('epoch', available_at), date_part('epoch', created_at),
          date_part('epoch', started_at), date_part('epoch', claimed_at), lane, trace,
          CASE WHEN lane IS NOT NULL THEN ARRAY[lane_limit, lane_rate, lane_seconds] END, admission = 'express'
"""

# Not the clock, so that all timestamps of a claim are equal. In a condition, the clock could not use the index.
_SET_CLAIMED = """
   SET status = 'running',
       attempts = attempts + 1,
       claim_version = claim_version + 1,
       claimed_by = %(owner)s,
       claimed_at = statement_timestamp(),
       lease_until = statement_timestamp() + make_interval(secs => %(lease_seconds)s::float8),
       started_at = COALESCE(started_at, statement_timestamp())
"""

# A claim from one band. Nearly all claims are of this kind, because most workers know only one.
CLAIM_FROM_ONE_SQL = f"""
UPDATE django_pgqueue_job {_SET_CLAIMED}
 -- An array, because the planner once made a join with these ids a merge over the whole primary key.
 WHERE id = ANY(ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE status = 'pending'
           AND queue_name = (SELECT %(queue_name)s::text)
           AND priority = (SELECT %(priority)s::smallint)
           AND available_at <= statement_timestamp()
           AND (available_at, id) >= (to_timestamp((SELECT %(floor_at)s::float8)), (SELECT %(floor_id)s::bigint))
         ORDER BY available_at, id
         LIMIT (SELECT %(limit)s::bigint)
           -- NO KEY, so that claims and inserts of rows that refer to the job do not get in each other's way.
           FOR NO KEY UPDATE SKIP LOCKED
     ))
RETURNING {CLAIMED_COLUMNS}
"""

_NOT_EXCLUDED = "AND id <> ALL((SELECT %(excluded_ids)s::bigint[])::bigint[])"


def _lock_due_sql(condition: str = "") -> str:
    """Return the query that locks due jobs of several ranges, in the order of the arrays."""
    return f"""
        SELECT job.id
          FROM unnest(
                   (SELECT %(queue_names)s::text[]), (SELECT %(priorities)s::smallint[]),
                   (SELECT %(floors_at)s::float8[]), (SELECT %(floor_ids)s::bigint[])
               ) AS band(queue_name, priority, floor_at, floor_id)
         CROSS JOIN LATERAL (
                SELECT id
                  FROM django_pgqueue_job
                 WHERE status = 'pending' {condition}
                   AND queue_name = band.queue_name
                   AND priority = band.priority
                   AND available_at <= statement_timestamp()
                   AND (available_at, id) >= (to_timestamp(band.floor_at), band.floor_id)
                 ORDER BY available_at, id
                 LIMIT (SELECT %(limit)s::bigint)
                   FOR NO KEY UPDATE SKIP LOCKED
             ) AS job
         LIMIT (SELECT %(limit)s::bigint)
"""


# Claim from several ranges.
CLAIM_SQL = f"""
UPDATE django_pgqueue_job {_SET_CLAIMED}
 WHERE id = ANY(ARRAY({_lock_due_sql()}))
RETURNING {CLAIMED_COLUMNS}
"""

# The same, except for certain jobs. This is rarely needed, so the usual statements do without the condition.
CLAIM_EXCLUDING_SQL = f"""
UPDATE django_pgqueue_job {_SET_CLAIMED}
 WHERE id = ANY(ARRAY({_lock_due_sql(_NOT_EXCLUDED)}))
RETURNING {CLAIMED_COLUMNS}
"""

# The same with each band twice: once for its express jobs, and later for the others.
CLAIM_EXPRESS_FIRST_SQL = f"""
UPDATE django_pgqueue_job {_SET_CLAIMED}
 WHERE id = ANY(ARRAY(
        SELECT job.id
          FROM unnest(
                   (SELECT %(queue_names)s::text[]), (SELECT %(priorities)s::smallint[]),
                   (SELECT %(floors_at)s::float8[]), (SELECT %(floor_ids)s::bigint[]), (SELECT %(are_express)s::bool[])
               ) AS band(queue_name, priority, floor_at, floor_id, is_express)
         CROSS JOIN LATERAL (
                SELECT * FROM (
                    SELECT id
                      FROM django_pgqueue_job
                     WHERE is_express AND admission = 'express' AND lease_until IS NULL AND finished_at IS NULL
                       AND status COLLATE "C" = 'pending'
                       {_NOT_EXCLUDED}
                       AND queue_name = band.queue_name
                       AND priority = band.priority
                       AND available_at <= statement_timestamp()
                       AND (available_at, id) >= (to_timestamp(band.floor_at), band.floor_id)
                     ORDER BY available_at, id
                     LIMIT (SELECT %(limit)s::bigint)
                       FOR NO KEY UPDATE SKIP LOCKED
                ) AS express
                UNION ALL
                SELECT * FROM (
                    SELECT id
                      FROM django_pgqueue_job
                     WHERE status = 'pending'
                       AND NOT is_express AND admission IS DISTINCT FROM 'express'
                       {_NOT_EXCLUDED}
                       AND queue_name = band.queue_name
                       AND priority = band.priority
                       AND available_at <= statement_timestamp()
                       AND (available_at, id) >= (to_timestamp(band.floor_at), band.floor_id)
                     ORDER BY available_at, id
                     LIMIT (SELECT %(limit)s::bigint)
                       FOR NO KEY UPDATE SKIP LOCKED
                ) AS other
             ) AS job
         LIMIT (SELECT %(limit)s::bigint)
     ))
RETURNING {CLAIMED_COLUMNS}
"""

# Two steps for `claim_isolating_errors`: lock the jobs that CLAIM_SQL would claim, then claim some of them.
PICK_SQL = _lock_due_sql(_NOT_EXCLUDED)
CLAIM_PICKED_SQL = f"""
UPDATE django_pgqueue_job {_SET_CLAIMED}
 WHERE id = ANY(%(ids)s::bigint[])
RETURNING {CLAIMED_COLUMNS}
"""

# What the TaskResult of a retried job shows of its past.
EARLIER_SQL = """
SELECT job_id, worker, error_class, traceback
  FROM django_pgqueue_jobattempt
 WHERE job_id = ANY(%(ids)s::bigint[])
   AND counted
 ORDER BY job_id, claim_version
"""


class EarlierAttempt(NamedTuple):
    """A counted attempt that did not succeed, as far as a TaskResult shows it."""

    worker: str
    error_class: str
    traceback: str


def due(ranges: Sequence[QueueRange]) -> list[QueueRange]:
    """Return those of *bands* whose first job may run now: highest priority first, then longest waiting."""
    return sorted(
        (queue_range for queue_range in ranges if queue_range.due_in <= 0),
        key=lambda queue_range: (-queue_range.priority, queue_range.first_available_at, queue_range.first_id),
    )


def scan_and_claim(
    connection: Connection, queue_names: Sequence[str] | None, owner: str, limit: int, lease_seconds: float
) -> list[ClaimedJob]:
    """Claim as `claim` does, from all bands that are due, of all queues or of *queue_names*."""
    return claim(connection, due(scan_queues(connection, queue_names)), owner, limit, lease_seconds)


def claim(
    connection: Connection,
    ranges: Sequence[QueueRange],
    owner: str,
    limit: int,
    lease_seconds: float,
    excluded_ids: Collection[int] = (),
    *,
    express_first: bool = False,
) -> list[ClaimedJob]:
    """
    Turn up to *limit* due jobs of *bands* to running, for *owner*, with a lease of *lease_seconds*.

    Bands are served in the order given. Fewer jobs than *limit*, or none, means that the others are not due or are
    locked at this moment, not that the queue is empty. The jobs come sorted by priority, then availability, then id.
    Jobs whose ids are *excluded_ids* stay where they are. *express_first* applies within each priority.
    """
    if not ranges or limit < 1:
        return []
    statement = claim_statement(ranges, owner, limit, lease_seconds, excluded_ids, express_first=express_first)
    return _claimed(fetch(connection, *statement), owner)


def claim_statement(
    ranges: Sequence[QueueRange],
    owner: str,
    limit: int,
    lease_seconds: float,
    excluded_ids: Collection[int] = (),
    *,
    express_first: bool = False,
) -> tuple[str, dict[str, Any]]:
    """Return the statement that claims from *bands*, and its parameters."""
    common = {"owner": owner, "limit": limit, "lease_seconds": lease_seconds, "excluded_ids": list(excluded_ids)}
    if express_first:
        by_priority = [list(group) for _, group in groupby(ranges, key=attrgetter("priority"))]
        twice = [queue_range for group in by_priority for queue_range in group * 2]
        are_express = [is_express for group in by_priority for is_express in (True, False) for _ in group]
        return CLAIM_EXPRESS_FIRST_SQL, {**_arrays(twice), "are_express": are_express, **common}
    if excluded_ids:
        return CLAIM_EXCLUDING_SQL, {**_arrays(ranges), **common}
    if len(ranges) == 1:
        [queue_range] = ranges
        return CLAIM_FROM_ONE_SQL, {
            "queue_name": queue_range.queue_name,
            "priority": queue_range.priority,
            "floor_at": queue_range.cursor_at,
            "floor_id": queue_range.cursor_id,
            **common,
        }
    return CLAIM_SQL, {**_arrays(ranges), **common}


def claim_isolating_errors(
    connection: Connection,
    ranges: Sequence[QueueRange],
    owner: str,
    limit: int,
    lease_seconds: float,
    excluded_ids: Collection[int] = (),
) -> tuple[list[ClaimedJob], list[Refused]]:
    """
    Claim as `claim` does, except jobs whose rows the database refuses to write. Return these, too, with their errors.

    To be called in a transaction, after `claim` has failed.
    """
    if not ranges:
        return [], []
    picked = fetch(connection, PICK_SQL, {**_arrays(ranges), "limit": limit, "excluded_ids": list(excluded_ids)})
    rows: list[tuple] = []

    def write(ids: Sequence[int]) -> None:
        parameters = {"ids": list(ids), "owner": owner, "lease_seconds": lease_seconds}
        with savepoint(connection):
            claimed = fetch(connection, CLAIM_PICKED_SQL, parameters)
        rows.extend(claimed)

    refused = write_isolating_errors([job_id for (job_id,) in picked], write)
    return _claimed(rows, owner), refused


def _arrays(ranges: Sequence[QueueRange]) -> dict[str, Any]:
    return {
        "queue_names": [queue_range.queue_name for queue_range in ranges],
        "priorities": [queue_range.priority for queue_range in ranges],
        "floors_at": [queue_range.cursor_at for queue_range in ranges],
        "floor_ids": [queue_range.cursor_id for queue_range in ranges],
    }


def _claimed(rows: list[tuple], owner: str) -> list[ClaimedJob]:
    """Return the jobs of *rows*, sorted as `claim` says, because RETURNING promises no order."""
    # _make() raises TypeError if there are more or fewer columns than fields.
    jobs = [ClaimedJob._make((Claim.with_token(*row[:3]), owner, *row[3:])) for row in rows]
    jobs.sort(key=attrgetter("available_at", "claim.job_id"))
    jobs.sort(key=attrgetter("priority"), reverse=True)
    return jobs


def earlier_attempts(connection: Connection, jobs: Sequence[ClaimedJob]) -> dict[int, list[EarlierAttempt]]:
    """Return, by id, the counted attempts that those of *jobs* had before, oldest first."""
    retried = [job.id for job in jobs if job.attempts > 1]
    found: dict[int, list[EarlierAttempt]] = {}
    for job_id, *attempt in fetch(connection, EARLIER_SQL, {"ids": retried}) if retried else ():
        found.setdefault(job_id, []).append(EarlierAttempt(*attempt))
    return found
