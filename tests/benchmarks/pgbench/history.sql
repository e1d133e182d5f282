-- Data for the `history` benchmark.
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, metadata, status, priority, available_at, created_at, attempts,
    max_attempts, claim_version, finished_at
)
SELECT 'default', 'default',
       'tests.benchmarks.project.tasks.' || CASE
           WHEN status = 'failed' THEN 'broken'
           WHEN n % (:jobs / 7) = 99 THEN 'send_mail'
           WHEN status = 'pending' OR n % 2 = 0 THEN 'noop'
           WHEN n / (:jobs / 7) = 1 THEN 'sleep'
           ELSE 'task_' || n % 20 END,
       jsonb_build_array(n), '{}', CASE WHEN status = 'pending' THEN '{"batch": "march"}'::jsonb END, status, 0, at, at,
       1, 5, 1, CASE WHEN status <> 'pending' THEN at END
  FROM generate_series(1, :jobs + 6) AS n,
       LATERAL (
        SELECT now() - interval '7 days' * (1 - n::float8 / (:jobs + 6)),
               CASE WHEN n <= :jobs THEN 'done' WHEN n <= :jobs + 3 THEN 'failed' ELSE 'pending' END
        OFFSET 0
       ) AS job(at, status);

-- One done job in a hundred has needed a retry.
INSERT INTO django_pgqueue_jobattempt (
    job_id, claim_version, attempt, outcome, counted, error_class, fingerprint, message, traceback, worker,
    started_at, ended_at
)
SELECT id, 1, 1, 'error', true, CASE WHEN status = 'done' THEN 'builtins.OSError' ELSE 'builtins.ValueError' END,
       md5(task_path), 'no', repeat('line ', 100), 'web-1', finished_at, finished_at
  FROM django_pgqueue_job
 WHERE status = 'failed' OR status = 'done' AND id % 100 = 0;
