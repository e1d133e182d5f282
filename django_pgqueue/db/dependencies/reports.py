"""Count a job's dependencies, and find the jobs that wait for one that has failed."""

from typing import NamedTuple

from django_pgqueue.db.base import Connection, fetch

from .checks import STATUS

SAMPLE_ROWS = 1_000

COUNTS_SQL = f"""
SELECT count(*), count(*) FILTER (WHERE status = 'done'),
       count(*) FILTER (WHERE status IN ('failed', 'cancelled', 'deleted'))
  FROM (SELECT {STATUS} AS status FROM django_pgqueue_jobdependency WHERE job_id = %(id)s OFFSET 0) AS dependency
"""

# Two bounded searches: from the latest dead letters to their dependents, and from the oldest waiting jobs to the
# dependency that each watches, which finds those that were cancelled or deleted. A waiting job without any
# recorded dependency was restored without them, and nothing would ever release it.
STUCK_SQL = f"""
WITH oldest AS MATERIALIZED (
    SELECT id, dependency_wait ->> 'watching' AS watching
      FROM django_pgqueue_job
     WHERE status = 'blocked' AND lane_state = 'dependencies' AND COALESCE(lane, '') = ''
     ORDER BY available_at
     LIMIT {SAMPLE_ROWS}
), suspect AS (
    (
        SELECT job_id
          FROM django_pgqueue_jobdependency
         WHERE depends_on_id = ANY(ARRAY(
                SELECT id FROM django_pgqueue_job WHERE status = 'failed' ORDER BY finished_at DESC LIMIT {SAMPLE_ROWS}
               ))
           AND EXISTS (TABLE oldest)
         LIMIT {10 * SAMPLE_ROWS}
    )
    UNION
    SELECT id
      FROM oldest
     WHERE (
            SELECT {STATUS}
              FROM django_pgqueue_jobdependency
             WHERE job_id = oldest.id AND depends_on_id = substring(watching FROM '^[0-9]{{1,18}}$')::bigint
           ) IN ('failed', 'cancelled', 'deleted')
)
SELECT id
  FROM django_pgqueue_job
 WHERE id = ANY(ARRAY(TABLE suspect))
   AND status COLLATE "C" = 'blocked' AND dependency_wait IS NOT NULL AND on_dependency_failure = 'wait'
 UNION
SELECT id FROM oldest WHERE (SELECT true FROM django_pgqueue_jobdependency WHERE job_id = oldest.id LIMIT 1) IS NULL
 ORDER BY id
 LIMIT %(limit)s
"""


class DependencyCounts(NamedTuple):
    """A dependency that was cancelled or discarded counts as *failed*."""

    total: int
    done: int
    failed: int


def counts(connection: Connection, job_id: int) -> DependencyCounts:
    return DependencyCounts(*fetch(connection, COUNTS_SQL, {"id": job_id})[0])


def stuck(connection: Connection, limit: int) -> list[int]:
    """Return the ids of up to *limit* jobs that can't start until an operator requeues one of their dependencies."""
    return [job_id for (job_id,) in fetch(connection, STUCK_SQL, {"limit": limit})]
