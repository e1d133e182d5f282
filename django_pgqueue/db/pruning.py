"""Prune old jobs."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from .base import Connection, fetch

MAX_RELATED_ROWS = 10_000  # attempts and dependencies that one statement deletes or updates with its jobs


class Pruned(NamedTuple):
    deleted: int
    last_id: int | None  # the next batch starts after this id
    finished: bool  # whether no later row can be old enough


# Jobs that expired or that their task cancelled go too, because they need no operator. The collation rules out the
# index of done jobs, which the planner might otherwise scan in full.
_IS_OLD = """(status COLLATE "C" = 'done' OR status = 'cancelled' AND cancel_reason IN ('expired', 'task'))
       AND finished_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
       AND backend <> ALL(%(foreign_backends)s::text[])"""

# A plain = could read a whole fan-out for each other job; see `dependencies.checks.FAN_OUT_SQL`.
_DEPENDENTS = """SELECT true FROM django_pgqueue_jobdependency WHERE depends_on_id = ANY(ARRAY[job.id])
              ORDER BY depends_on_id, job_id"""

# Deleting a job updates the rows of all its dependents at once. With this many, they have to be pruned first.
_HAS_FEW_DEPENDENTS = f"""NOT EXISTS (
           {_DEPENDENTS} OFFSET {MAX_RELATED_ROWS}
       )"""


def _not_needed(ids: str) -> str:
    """Return a query for the jobs in the CTE *ids* whose dependents are all done. Any other may run or be requeued."""
    return f"TABLE {ids} EXCEPT SELECT unnest(pgqueue_jobs_with_dependents(ARRAY(TABLE {ids}), '{{done}}'))"


# Only the primary key orders all done jobs, so pruning scans that from the lowest id. The batch ends before the job
# at which the *related* rows run out. Each row is rechecked under its lock. A lock is a write, so the jobs that are
# still needed are left out before: they may stay for years, and every pass would lock them again.
PRUNE_SQL = f"""
WITH scanned AS MATERIALIZED (
    SELECT id, created_at, on_dependency_failure IS NOT NULL AS has_dependencies,
           {_IS_OLD} AND id <> ALL(%(kept)s::bigint[]) AS is_old
      FROM django_pgqueue_job
     WHERE id > %(after)s
     ORDER BY id
     LIMIT %(limit)s
), excess AS MATERIALIZED (
    SELECT job.id
      FROM (SELECT id, has_dependencies FROM scanned WHERE is_old ORDER BY id OFFSET 0) AS job
     CROSS JOIN LATERAL (
            SELECT true FROM django_pgqueue_jobattempt WHERE job_id = job.id
            UNION ALL
            (SELECT true FROM django_pgqueue_jobdependency WHERE has_dependencies AND job_id = ANY(ARRAY[job.id])
              ORDER BY job_id, depends_on_id LIMIT %(related)s + 1)
            UNION ALL
            ({_DEPENDENTS} LIMIT %(related)s + 1)
            OFFSET 0
         ) AS related
    OFFSET %(related)s
     LIMIT 1
), batch AS MATERIALIZED (
    SELECT id FROM scanned WHERE is_old AND id < ALL(TABLE excess)
), locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(ARRAY({_not_needed("batch")}))
       AND {_IS_OLD}
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), old AS MATERIALIZED (
    {_not_needed("locked")}
), deleted_attempts AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
), deleted AS (
    DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
)
SELECT (SELECT count(*) FROM deleted),
       (SELECT max(id) FROM scanned),
       (SELECT count(*) FROM scanned) < %(limit)s
           OR (SELECT min(created_at) FROM scanned)
              >= clock_timestamp() - make_interval(secs => %(older_than)s::float8),
       (TABLE excess),
       (TABLE excess) = (SELECT min(id) FROM scanned WHERE is_old)
"""

# One job that exceeds the *related* rows by itself. Its attempts go first, in batches. Its own dependencies go with it,
# because a requeue must find all of them; their number is limited when it is enqueued.
PRUNE_LARGE_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job AS job
     WHERE id = %(id)s AND {_IS_OLD} AND {_HAS_FEW_DEPENDENTS}
       FOR UPDATE SKIP LOCKED
), old AS MATERIALIZED (
    {_not_needed("locked")}
), deleted_attempts AS (
    DELETE FROM django_pgqueue_jobattempt
     WHERE id = ANY(ARRAY(SELECT id FROM django_pgqueue_jobattempt WHERE job_id = (TABLE old) LIMIT %(related)s))
    RETURNING id
), deleted AS (
    DELETE FROM django_pgqueue_job
     WHERE id = (TABLE old) AND (SELECT count(*) FROM deleted_attempts) < %(related)s
    RETURNING id
)
SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM deleted_attempts) = %(related)s
"""


def prune(
    connection: Connection,
    after: int,
    older_than: float,
    limit: int,
    foreign_backends: Sequence[str] = (),
    kept: Sequence[int] = (),
    related: int = MAX_RELATED_ROWS,
) -> Pruned:
    """
    Scan *limit* jobs after the id *after*. Delete those that need no operator and ended over *older_than* seconds ago.

    The batch ends early if its jobs have more than *related* attempts, dependencies and dependents. Jobs of
    *foreign_backends*, the ids in *kept* and the dependencies of jobs that aren't done are not deleted.
    """
    parameters = {
        "after": after,
        "older_than": older_than,
        "limit": limit,
        "foreign_backends": list(foreign_backends),
        "kept": list(kept),
        "related": related,
    }
    [(deleted, last_id, finished, excess, is_alone)] = fetch(connection, PRUNE_SQL, parameters)
    if excess is None:
        return Pruned(deleted, last_id, finished)
    if not is_alone:
        return Pruned(deleted, excess - 1, False)
    [(deleted, has_more)] = fetch(connection, PRUNE_LARGE_SQL, {**parameters, "id": excess})
    return Pruned(deleted, excess - 1 if has_more else excess, False)


class Overdue(NamedTuple):
    """A job that finished *seconds* ago and should be gone. Without an *id*, the search had to stop early."""

    id: int | None
    seconds: float = 0.0


# The first job that pruning should have deleted. The scan ends there, at the first job that is too new, or at *limit*.
# A job with dependents is judged by them: it becomes due when they finish, and they are overdue if it is.
OVERDUE_SQL = f"""
SELECT id, is_overdue, date_part('epoch', clock_timestamp()) - date_part('epoch', finished_at), is_new
  FROM (
    SELECT id, finished_at, row_number() OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS position,
           created_at >= clock_timestamp() - make_interval(secs => %(older_than)s::float8) AS is_new,
           {_IS_OLD} AND ({_DEPENDENTS} LIMIT 1) IS NULL AS is_overdue
      FROM django_pgqueue_job AS job
     ORDER BY id
     LIMIT %(limit)s
  ) AS scanned
 WHERE is_overdue OR is_new OR position = %(limit)s
 LIMIT 1
"""


def overdue(connection: Connection, older_than: float, limit: int, foreign_backends: Sequence[str]) -> Overdue | None:
    """Search the *limit* oldest jobs for one that `prune` would delete. Return ``None`` if the table has none."""
    parameters = {"older_than": older_than, "limit": limit, "foreign_backends": list(foreign_backends)}
    for job_id, is_overdue, seconds, is_new in fetch(connection, OVERDUE_SQL, parameters):
        return Overdue(job_id, seconds) if is_overdue else None if is_new else Overdue(None)
    return None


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


def referring_tables(connection: Connection) -> list[str]:
    """Return the project's tables whose foreign keys can prevent deleting a job."""
    return sorted({table for table, _ in fetch(connection, REFERENCES_SQL, {})})


def next_job(connection: Connection, after: int) -> int | None:
    """Return the lowest job id greater than *after*, or ``None``."""
    return fetch(connection, "SELECT min(id) FROM django_pgqueue_job WHERE id > %(after)s", {"after": after})[0][0]


# The ids that one such foreign key references. *limit* ids suffice, because a batch scans at most *limit* jobs.
REFERRED_TO_SQL = """
SELECT DISTINCT {column}
  FROM {table}
 WHERE {column} > %(after)s
 ORDER BY {column}
 LIMIT %(limit)s
"""


def referred_to(connection: Connection, after: int, limit: int) -> list[int]:
    """Return the ids that other tables reference among the *limit* jobs after *after*, and possibly later ones."""
    found: list[int] = []
    for names in fetch(connection, REFERENCES_SQL, {}):
        table, column = (name.replace("%", "%%") for name in names)  # a single % would start a placeholder
        sql = REFERRED_TO_SQL.format(table=table, column=column)
        found += [job_id for (job_id,) in fetch(connection, sql, {"after": after, "limit": limit})]
    return found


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
    TABLE locked
    EXCEPT
    SELECT unnest(pgqueue_jobs_with_dependents(ARRAY(TABLE locked), %(ignored)s::text[])) WHERE %(keep_blocking)s::bool
), deleted_attempts AS (
    DELETE FROM django_pgqueue_jobattempt WHERE job_id = ANY(ARRAY(SELECT id FROM old))
)
DELETE FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
"""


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
    their concurrency group and the dependencies of jobs that aren't done. When cancelled jobs are being deleted,
    they don't keep their dependencies.
    """
    parameters = {
        "ids": list(ids),
        "statuses": list(statuses),
        "older_than": older_than,
        "keep_blocking": keep_blocking,
        "ignored": ["done", "cancelled"] if "cancelled" in statuses else ["done"],
    }
    return len(fetch(connection, DELETE_FINISHED_SQL, parameters))
