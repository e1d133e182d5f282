"""For trials with real workers: find blocked jobs that no worker would admit, disable their repair, shorten turns."""

from django.apps import AppConfig

WITHOUT_REPAIR = "tests.support.workers.liveness.WithoutRepair"  # for INSTALLED_APPS

# Random kills make many jobs die together twice. They then take turns for up to an hour, which outlasts a trial.
SHORTEN_TURNS_SQL = """
UPDATE django_pgqueue_job
   SET available_at = clock_timestamp() + interval '5 s'
 WHERE id = ANY(ARRAY(
        SELECT id
          FROM django_pgqueue_job AS job
         WHERE status IN ('pending', 'blocked')
           AND available_at > clock_timestamp() + interval '10 s'
           AND (SELECT outcome FROM django_pgqueue_jobattempt
                 WHERE job_id = job.id AND claim_version = job.claim_version - 1) IN ('crashed', 'lost')
           FOR NO KEY UPDATE SKIP LOCKED
     ))
"""

# Groups with capacity for their first due job but no check that would admit it. There must never be any. A check may be
# postponed by ten seconds if the database refuses to write a job. The same goes for deferred calls, and for jobs whose
# dependencies have finished.
FORGOTTEN_SQL = """
SELECT lane
  FROM (
    SELECT DISTINCT ON (lane) lane, lane_limit, lane_rate
      FROM django_pgqueue_job
     WHERE status = 'blocked' AND lane IS NOT NULL AND available_at <= now()
     ORDER BY lane, priority DESC, id
  ) AS first,
       LATERAL (
           SELECT count(*) AS jobs, count(*) FILTER (WHERE status = 'pending') AS pending,
                  min(COALESCE(lane_limit, 1)) AS least
             FROM django_pgqueue_job
            WHERE lane = first.lane AND status IN ('pending', 'running')
       ) AS admitted,
       LATERAL (
           SELECT count(*) FILTER (WHERE is_start) AS starts, count(claim_version) AS kept,
                  bool_or(due_at <= now() + CASE WHEN is_start OR claim_version > 0 THEN '0' ELSE interval '11 s' END)
                      AS is_due
             FROM django_pgqueue_lanecall
            WHERE lane = first.lane
       ) AS checks
 WHERE is_due IS NOT TRUE
   AND jobs + kept < LEAST(COALESCE(lane_limit, 1), least)
   AND (starts + pending < lane_rate) IS NOT FALSE
UNION ALL
SELECT 'deferred call of ' || job_key
  FROM django_pgqueue_deferredcall AS call
 GROUP BY task_path, job_key
HAVING NOT bool_or(EXISTS (SELECT FROM django_pgqueue_lanecall WHERE lane = 'deferred:' || call.id))
   AND NOT EXISTS (
           SELECT FROM django_pgqueue_job
            WHERE (task_path, job_key) = (call.task_path, call.job_key) AND finished_at IS NULL
       )
UNION ALL
SELECT 'dependencies of job ' || id
  FROM django_pgqueue_job AS job
 WHERE status = 'blocked' AND lane_state = 'dependencies'
   AND NOT (
           EXISTS (TABLE django_pgqueue_dependencycheck)
           AND EXISTS (SELECT FROM django_pgqueue_lanecall WHERE lane = 'dependencies')
       )
   AND (
           SELECT bool_and(state = 'done' OR has_failed AND on_dependency_failure = 'run')
                  OR bool_or(has_failed AND on_dependency_failure = 'cancel')
             FROM django_pgqueue_jobdependency,
                  COALESCE(
                      (SELECT status FROM django_pgqueue_job WHERE id = depends_on_id),
                      CASE WHEN had_succeeded THEN 'done' ELSE 'failed' END
                  ) AS state,
                  LATERAL (SELECT state IN ('failed', 'cancelled') AS has_failed) AS failure
            WHERE job_id = job.id
       )
"""


class WithoutRepair(AppConfig):
    """Disable the repair routine, which would hide the bugs that the trials search for."""

    name = "tests.support.workers.liveness"

    def ready(self):
        from django_pgqueue.db.limits import repair

        repair.is_needed = lambda connection, worker: False
