"""Prune old jobs."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from .base import Connection, fetch

# Done jobs are only in the primary key index, so pruning scans that from the lowest id. Each row is rechecked under its
# lock. Expired jobs go too, because they need no operator. The last column is true if no later job can be old enough.
PRUNE_SQL = """
WITH scanned AS MATERIALIZED (
    SELECT id, status, created_at
      FROM django_pgqueue_job
     WHERE id > %(after)s
     ORDER BY id
     LIMIT %(limit)s
), locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(ARRAY(SELECT id FROM scanned WHERE status IN ('done', 'cancelled')))
       AND (status = 'done' OR status = 'cancelled' AND cancel_reason = 'expired')
       AND finished_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
       AND backend <> ALL(%(foreign_backends)s::text[])
       AND id <> ALL(%(kept)s::bigint[])
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), old AS MATERIALIZED (
    TABLE locked EXCEPT SELECT unnest(pgqueue_needed_jobs(ARRAY(TABLE locked)))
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
WITH locked AS MATERIALIZED (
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
), old AS MATERIALIZED (
    TABLE locked EXCEPT SELECT unnest(pgqueue_needed_jobs(ARRAY(TABLE locked))) WHERE %(keep_blocking)s::bool
), deleted_attempts AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
)
DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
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
    Scan *limit* jobs after the id *after*, and delete those that succeeded or expired over *older_than* seconds ago.

    Jobs of *foreign_backends*, the ids in *kept* and the dependencies of unfinished or failed jobs are not deleted.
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
    their concurrency group and the dependencies of unfinished or failed jobs.
    """
    parameters = {
        "ids": list(ids),
        "statuses": list(statuses),
        "older_than": older_than,
        "keep_blocking": keep_blocking,
    }
    return len(fetch(connection, DELETE_FINISHED_SQL, parameters))
