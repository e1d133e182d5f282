-- Data for the `admin` benchmark. Jobs of each status are spread over the whole table.
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority, available_at, created_at, attempts, max_attempts,
    claim_version, lane, claimed_by, claimed_at, lease_until, finished_at, last_error
)
SELECT 'default', (ARRAY['default', 'email', 'reports'])[n % 3 + 1],
       CASE WHEN n % 999983 = 0 THEN 'shop.tasks.rare' ELSE 'shop.tasks.task_' || n / 7 % 20 END,
       jsonb_build_array(n), '{}', status, 0, at, at, 1, 5, 1,
       CASE WHEN status = 'blocked' THEN 'order:customer:' || n / 200 % 1000 END,
       CASE WHEN status = 'running' THEN 'web-' || n % 7 || ':1:1:a' END,
       CASE WHEN status = 'running' THEN now() END,
       CASE WHEN status = 'running' THEN now() + interval '1 hour' END,
       CASE WHEN status IN ('done', 'failed', 'cancelled') THEN at END,
       CASE WHEN status = 'failed' THEN 'ConnectionRefusedError: refused' END
  FROM generate_series(1, :jobs) AS n,
       LATERAL (
        SELECT now() - interval '7 days' * (1 - n::float8 / :jobs),
               CASE WHEN n % 200 = 0 THEN 'failed'
                    WHEN n % 200 = 1 THEN 'blocked'
                    WHEN n % 200 < 20 THEN 'pending'
                    WHEN n % 100000 = 20 THEN 'held'
                    WHEN n % 10000 = 21 THEN 'cancelled'
                    WHEN n % 200000 = 22 THEN 'running'
                    ELSE 'done' END
        OFFSET 0
       ) AS job(at, status);

-- Every concurrency group makes progress, so the search for a stalled one has to check them all.
UPDATE django_pgqueue_job
   SET status = 'pending', claimed_at = now()
 WHERE id = ANY(ARRAY(SELECT min(id) FROM django_pgqueue_job WHERE status = 'blocked' AND lane IS NOT NULL GROUP BY lane));

INSERT INTO django_pgqueue_jobattempt (
    job_id, claim_version, attempt, outcome, counted, error_class, fingerprint, message, traceback, worker,
    started_at, ended_at
)
SELECT id, 1, 1, 'error', true, 'builtins.ConnectionRefusedError', md5(task_path), 'refused', repeat('line ', 100),
       'web-1', finished_at, finished_at
  FROM django_pgqueue_job
 WHERE status = 'failed'
 ORDER BY finished_at;

INSERT INTO django_pgqueue_worker (name, hostname, process_id, backend, queues, serves, concurrency, seen_at)
SELECT 'web-' || n || ':1', 'web-' || n, 1, 'default', '*', '{"named": [], "excluded": []}', 8, now() + interval '1 day'
  FROM generate_series(0, 7) AS n;

-- Rolled up as workers do: one row per minute for 135 minutes, and one per 15 minutes before that.
INSERT INTO django_pgqueue_figures (at, step, tasks)
SELECT now() - minute * interval '1 min', CASE WHEN minute <= 135 THEN 60 ELSE 900 END,
       jsonb_agg(
           jsonb_build_object(
               'queue_name', (ARRAY['default', 'email', 'reports'])[task % 3 + 1],
               'task_path', 'shop.tasks.task_' || task
           ) || '{"done": 48, "retried": 1, "failed": 1, "waited": {"0.01": 30, "0.1": 15, "1": 5},
                  "waited_seconds": 4.2, "ran": {"0.03": 30, "0.1": 15, "0.3": 5}, "ran_seconds": 2.5}'
       )
  FROM generate_series(0, 1440) AS minute, generate_series(0, 19) AS task
 WHERE minute <= 135 OR minute % 15 = 0
 GROUP BY minute;
