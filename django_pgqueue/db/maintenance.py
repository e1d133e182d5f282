"""Delete old jobs, and keep the table of workers up to date."""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from .base import Connection, change, fetch, text_for

# Done jobs stand in no index but the primary key, so pruning walks through that, from the oldest ids on. It checks each
# row again under its lock. The last column says whether nothing behind these jobs can be old enough.
PRUNE_SQL = """
WITH walked AS MATERIALIZED (
    SELECT id, status, created_at
      FROM django_pgqueue_job
     WHERE id > %(after)s
     ORDER BY id
     LIMIT %(limit)s
), old AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(ARRAY(SELECT id FROM walked WHERE status = 'done'))
       AND status = 'done'
       AND finished_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
       AND backend <> ALL(%(foreign_backends)s::text[])
       AND id <> ALL(%(kept)s::bigint[])
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), forgotten AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
), deleted AS (
    DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
)
SELECT (SELECT count(*) FROM deleted),
       (SELECT max(id) FROM walked),
       (SELECT count(*) FROM walked) < %(limit)s
           OR (SELECT min(created_at) FROM walked) >= clock_timestamp() - make_interval(secs => %(older_than)s::float8)
"""

# The foreign keys of other tables that keep a job from being deleted: table and column, quoted where SQL needs that.
REFERENCES_SQL = """
SELECT conrelid::regclass::text, quote_ident(attname)
  FROM pg_constraint
  JOIN pg_attribute ON attrelid = conrelid AND attnum = conkey[1]
 WHERE contype = 'f'
   AND confrelid = 'django_pgqueue_job'::regclass
   AND conrelid <> 'django_pgqueue_jobattempt'::regclass
   AND confdeltype IN ('a', 'r')
"""

# For one such foreign key. *limit* ids are enough, because pruning looks at no more than *limit* jobs.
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
       -- In another collation the index of failed jobs does not apply: the planner might walk through all of it.
       AND status COLLATE "C" = ANY(%(statuses)s::text[])
       AND finished_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
       -- The lane of such a dead letter waits until somebody has seen to it.
       AND (NOT %(spares_lanes)s::bool OR lane_waits IS NOT TRUE OR status COLLATE "C" <> 'failed')
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), forgotten AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
)
DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
"""

# A worker that ends deletes its row; one that was killed cannot. After a day the others delete it.
REPORT_WORKER_SQL = """
WITH forgotten AS (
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

# Each job is reported with the xmin of its row, which changes when someone has written the row after all: then the
# report is no longer true. True reports of the worker's other processes stay.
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
             ) AS said
       )
 WHERE name = %(name)s
"""

FORGET_WORKER_SQL = """
DELETE FROM django_pgqueue_worker WHERE name = %(name)s
"""


class Pruned(NamedTuple):
    deleted: int
    last_id: int | None  # the walk goes on behind this job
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
    Look at the *limit* jobs behind id *after*, and delete those that were done more than *older_than* seconds ago.

    Jobs of *foreign_backends* stay, and those whose ids are *kept*.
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
    """Return the id of the first job behind id *after*, ``None`` if there is none."""
    return fetch(connection, "SELECT min(id) FROM django_pgqueue_job WHERE id > %(after)s", {"after": after})[0][0]


def referred_to(connection: Connection, after: int, limit: int) -> list[int]:
    """Return all ids that other tables refer to among the *limit* jobs behind id *after*, and perhaps later ones."""
    found: list[int] = []
    for names in fetch(connection, REFERENCES_SQL, {}):
        table, column = (name.replace("%", "%%") for name in names)  # a single one would begin a parameter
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
    Delete, among *ids*, the jobs in one of *statuses* that finished more than *older_than* seconds ago, with their
    attempts, and return how many. Those that someone has locked stay, and if it *spares_lanes* those for which a lane
    waits.
    """
    parameters = {
        "ids": list(ids),
        "statuses": list(statuses),
        "older_than": older_than,
        "spares_lanes": keep_blocking,
    }
    return len(fetch(connection, DELETE_FINISHED_SQL, parameters))


class WorkerReport(NamedTuple):
    """
    What a worker reports of itself. *queues* is a text for people, *serves* the same as JSON for code.

    Its slowest control loop last turned *turned_for* seconds ago.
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
    """Write that a worker is alive, and delete those that have not reported for a day."""
    fetch(connection, REPORT_WORKER_SQL, report._asdict())


def report_refused(connection: Connection, name: str, reasons: Mapping[int, str], limit: int) -> None:
    """
    Write to the row of worker *name* which jobs the database refuses to write: *reasons* by the job's id.

    The row keeps up to *limit* jobs; new ones replace old ones.
    """
    storable = text_for(connection)
    texts = json.dumps({job_id: storable(reason) for job_id, reason in reasons.items()})
    parameters = {"name": name, "ids": list(reasons), "reasons": texts, "limit": limit}
    change(connection, REPORT_REFUSED_SQL, parameters)


def delete_worker(connection: Connection, name: str) -> None:
    """Delete the row of worker *name*, which ends."""
    change(connection, FORGET_WORKER_SQL, {"name": name})
