"""Count a job's dependencies, and find the jobs that wait for one that has failed."""

from typing import NamedTuple

from django_pgqueue.core.job_result import DependencyCounts
from django_pgqueue.db.base import Connection, fetch

from .checks import STATUS

SAMPLE_ROWS = 5_000

# The planner expects ten elements in such an array, so it looks each job up and never prefers to scan their table.
IDS_SQL = "SELECT unnest(ARRAY(SELECT depends_on_id FROM django_pgqueue_jobdependency WHERE job_id = %s))"

COUNTS_SQL = f"""
SELECT count(*), count(*) FILTER (WHERE status = 'done'),
       count(*) FILTER (WHERE status IN ('failed', 'cancelled', 'deleted')),
       count(*) FILTER (WHERE status = 'cancelled')
  FROM (SELECT {STATUS} AS status FROM django_pgqueue_jobdependency WHERE job_id = %(id)s OFFSET 0) AS dependency
"""


def counts(connection: Connection, job_id: int) -> DependencyCounts:
    return DependencyCounts(*fetch(connection, COUNTS_SQL, {"id": job_id})[0])


class Stuck(NamedTuple):
    """The result of `stuck`. It *is_partial* if more jobs are waiting than were examined."""

    ids: list[int]
    is_partial: bool


# Two bounded searches. One goes from the oldest waiting jobs to the dependency that each watches. The other goes from
# the latest dead letters and cancelled jobs to their dependents, so that it doesn't matter how many older jobs wait.
# A waiting job without any recorded dependency was restored without them, and nothing would ever release it.
STUCK_SQL = f"""
WITH oldest AS MATERIALIZED (
    SELECT id, dependency_wait ->> 'watching' AS watching
      FROM django_pgqueue_job
     WHERE status = 'blocked' AND lane_state = 'dependencies' AND COALESCE(lane, '') = ''
     ORDER BY available_at
     LIMIT %(sample)s + 1
), ended AS (
    (SELECT id FROM django_pgqueue_job WHERE status = 'failed' ORDER BY finished_at DESC LIMIT %(sample)s)
    UNION ALL
    (
        SELECT id
          FROM django_pgqueue_job
         WHERE status = ANY(ARRAY['cancelled'])  -- with a plain =, the primary key could provide the order
         ORDER BY status DESC, id DESC
         LIMIT %(sample)s
    )
), suspect AS (
    (
        SELECT job_id
          FROM ended
         CROSS JOIN LATERAL (
                SELECT job_id
                  FROM django_pgqueue_jobdependency
                 WHERE depends_on_id = ANY(ARRAY[ended.id])  -- see `checks.FAN_OUT_SQL`
                 ORDER BY depends_on_id DESC, job_id DESC
                 LIMIT %(limit)s
             ) AS dependent
         WHERE EXISTS (TABLE oldest)
         LIMIT 2 * %(sample)s
    )
    UNION
    SELECT id
      FROM oldest
     WHERE (
            SELECT {STATUS}
              FROM django_pgqueue_jobdependency
             WHERE job_id = oldest.id AND depends_on_id = substring(watching FROM '^[0-9]{{1,18}}$')::bigint
           ) IN ('failed', 'cancelled', 'deleted')
), stuck AS (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(ARRAY(TABLE suspect))
       AND status COLLATE "C" = 'blocked' AND dependency_wait IS NOT NULL AND on_dependency_failure = 'wait'
     UNION
    SELECT id FROM oldest WHERE (SELECT true FROM django_pgqueue_jobdependency WHERE job_id = oldest.id LIMIT 1) IS NULL
)
SELECT ARRAY(SELECT id FROM stuck ORDER BY id LIMIT %(limit)s), (SELECT count(*) > %(sample)s FROM oldest)
"""


def stuck(connection: Connection, limit: int) -> Stuck:
    """Find up to *limit* jobs that can't start until an operator requeues one of their dependencies."""
    return Stuck(*fetch(connection, STUCK_SQL, {"limit": limit, "sample": SAMPLE_ROWS})[0])
