"""Prune old jobs, and maintain the worker table."""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from .base import Connection, change, fetch, text_for

# Done jobs are only in the primary key index, so pruning scans that from the lowest id. Each row is rechecked under its
# lock. The last column is true if no later job can be old enough.
PRUNE_SQL = """
WITH scanned AS MATERIALIZED (
    SELECT id, status, created_at
      FROM django_pgqueue_job
     WHERE id > %(after)s
     ORDER BY id
     LIMIT %(limit)s
), old AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(ARRAY(SELECT id FROM scanned WHERE status = 'done'))
       AND status = 'done'
       AND finished_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
       AND backend <> ALL(%(foreign_backends)s::text[])
       AND id <> ALL(%(kept)s::bigint[])
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), deleted_attempts AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
), deleted AS (
    DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
)
SELECT (SELECT count(*) FROM deleted),
       (SELECT max(id) FROM scanned),
       (SELECT count(*) FROM scanned) < %(limit)s
           OR (SELECT min(created_at) FROM scanned) >= clock_timestamp() - make_interval(secs => %(older_than)s::float8)
"""

# Foreign keys in other tables that prevent deleting a job: table and column, quoted where necessary.
REFERENCES_SQL = """
SELECT conrelid::regclass::text, quote_ident(attname)
  FROM pg_constraint
  JOIN pg_attribute ON attrelid = conrelid AND attnum = conkey[1]
 WHERE contype = 'f'
   AND confrelid = 'django_pgqueue_job'::regclass
   AND conrelid <> 'django_pgqueue_jobattempt'::regclass
   AND confdeltype IN ('a', 'r')
"""

# The ids that one such foreign key references. *limit* ids suffice, because a batch scans at most *limit* jobs.
REFERRED_TO_SQL = """
SELECT DISTINCT {column}
  FROM {table}
 WHERE {column} > %(after)s
 ORDER BY {column}
 LIMIT %(limit)s
"""

DELETE_FINISHED_SQL = """
WITH old AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       -- The collation rules out the index of failed jobs, which the planner might otherwise scan in full.
       AND status COLLATE "C" = ANY(%(statuses)s::text[])
       AND finished_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
       -- Such a dead letter blocks its concurrency group until an operator requeues or discards it.
       AND (NOT %(keep_blocking)s::bool OR lane_waits IS NOT TRUE OR status COLLATE "C" <> 'failed')
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), deleted_attempts AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
)
DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
"""

# A worker deletes its row when it shuts down. Other workers delete the row of a killed worker after a day.
REPORT_WORKER_SQL = """
WITH stale AS (
    DELETE FROM django_pgqueue_worker
     WHERE seen_at < clock_timestamp() - interval '1 day'
       AND name <> %(name)s
)
INSERT INTO django_pgqueue_worker (
    name, hostname, process_id, backend, queues, serves, concurrency, max_connections, started_at, seen_at, turned_at
)
VALUES (
    %(name)s, %(hostname)s, %(process_id)s, %(backend)s, %(queues)s, %(serves)s::jsonb, %(concurrency)s,
    %(max_connections)s,
    clock_timestamp(), clock_timestamp(), clock_timestamp() - make_interval(secs => %(seconds_since_loop)s::float8)
)
    ON CONFLICT (name) DO UPDATE SET seen_at = EXCLUDED.seen_at, turned_at = EXCLUDED.turned_at
RETURNING id
"""

# Each job is reported with its row's xmin. A later write changes the xmin and so invalidates the report. Valid reports
# from the worker's other processes are kept.
REPORT_REFUSED_SQL = """
UPDATE django_pgqueue_worker AS worker
   SET refused = (
           SELECT jsonb_object_agg(id, jsonb_build_object('row', row_version, 'reason', reason))
             FROM (
               SELECT id, xmin::text AS row_version, %(reasons)s::jsonb ->> id::text AS reason
                 FROM django_pgqueue_job
                WHERE id = ANY(%(ids)s::bigint[])
               UNION ALL
               SELECT job.id, job.row_version, entry.value ->> 'reason'
                 FROM jsonb_each(worker.refused) AS entry
                CROSS JOIN LATERAL (
                       SELECT id, xmin::text AS row_version FROM django_pgqueue_job WHERE id = entry.key::bigint
                      ) AS job
                WHERE job.row_version = entry.value ->> 'row'
                  AND job.id <> ALL(%(ids)s::bigint[])
                LIMIT %(limit)s
             ) AS report
       )
 WHERE name = %(name)s
"""

DELETE_WORKER_SQL = """
DELETE FROM django_pgqueue_worker WHERE name = %(name)s
"""


class Pruned(NamedTuple):
    deleted: int
    last_id: int | None  # the next batch starts after this id
    finished: bool  # whether no later job can be old enough


def prune(
    connection: Connection,
    after: int,
    older_than: float,
    limit: int,
    foreign_backends: Sequence[str] = (),
    kept: Sequence[int] = (),
) -> Pruned:
    """
    Scan *limit* jobs after the id *after*, and delete those that succeeded more than *older_than* seconds ago.

    Jobs of *foreign_backends* and the ids in *kept* are not deleted.
    """
    parameters = {
        "after": after,
        "older_than": older_than,
        "limit": limit,
        "foreign_backends": list(foreign_backends),
        "kept": list(kept),
    }
    return Pruned(*fetch(connection, PRUNE_SQL, parameters)[0])


def next_job(connection: Connection, after: int) -> int | None:
    """Return the lowest job id greater than *after*, or ``None``."""
    return fetch(connection, "SELECT min(id) FROM django_pgqueue_job WHERE id > %(after)s", {"after": after})[0][0]


def referred_to(connection: Connection, after: int, limit: int) -> list[int]:
    """Return the ids that other tables reference among the *limit* jobs after *after*, and possibly later ones."""
    found: list[int] = []
    for names in fetch(connection, REFERENCES_SQL, {}):
        table, column = (name.replace("%", "%%") for name in names)  # a single % would start a placeholder
        sql = REFERRED_TO_SQL.format(table=table, column=column)
        found += [job_id for (job_id,) in fetch(connection, sql, {"after": after, "limit": limit})]
    return found


def delete_finished(
    connection: Connection,
    ids: Sequence[int],
    statuses: Collection[str],
    older_than: float,
    *,
    keep_blocking: bool = False,
) -> int:
    """
    Delete the jobs among *ids* that reached one of *statuses* more than *older_than* seconds ago, and count them.

    Their attempts are deleted too. Locked jobs are skipped and, with *keep_blocking*, so are dead letters that block
    their concurrency group.
    """
    parameters = {
        "ids": list(ids),
        "statuses": list(statuses),
        "older_than": older_than,
        "keep_blocking": keep_blocking,
    }
    return len(fetch(connection, DELETE_FINISHED_SQL, parameters))


class WorkerReport(NamedTuple):
    """
    A worker's heartbeat. *queues* describes its queues for display, and *serves* is the same as JSON.

    *seconds_since_loop* is the time since the last iteration of its slowest control loop.
    """

    name: str
    hostname: str
    process_id: int
    backend: str
    queues: str
    serves: str
    concurrency: int
    seconds_since_loop: float
    max_connections: int | None = None


def report_worker(connection: Connection, report: WorkerReport) -> None:
    """Write a worker's heartbeat, and delete workers that have not sent one for a day."""
    fetch(connection, REPORT_WORKER_SQL, report._asdict())


def report_refused(connection: Connection, name: str, reasons: Mapping[int, str], limit: int) -> None:
    """
    Record in the row of worker *name* which jobs the database refuses to write. *reasons* is keyed by job id.

    The row keeps up to *limit* jobs; new ones displace old ones.
    """
    storable = text_for(connection)
    texts = json.dumps({job_id: storable(reason) for job_id, reason in reasons.items()})
    parameters = {"name": name, "ids": list(reasons), "reasons": texts, "limit": limit}
    change(connection, REPORT_REFUSED_SQL, parameters)


def delete_worker(connection: Connection, name: str) -> None:
    """Delete the row of worker *name*, which is shutting down."""
    change(connection, DELETE_WORKER_SQL, {"name": name})
