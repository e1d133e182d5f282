-- The views for monitoring. Each reads a limited number of rows, whatever the size of the tables.

-- The current contents of each queue. Counts stop at 10,000. db/scan.py explains the skip scan.
CREATE OR REPLACE VIEW django_pgqueue_queues_now AS
WITH RECURSIVE band AS (
    (
        SELECT queue_name, priority, available_at
          FROM django_pgqueue_job
         WHERE status = 'pending'
         ORDER BY queue_name, priority DESC, available_at, id
         LIMIT 1
    )
    UNION ALL
    SELECT following.*
      FROM band
     CROSS JOIN LATERAL (
        SELECT candidate.*
          FROM (
            (
                SELECT queue_name, priority, available_at
                  FROM django_pgqueue_job
                 WHERE status = 'pending' AND queue_name = band.queue_name AND priority < band.priority
                 ORDER BY queue_name, priority DESC, available_at, id
                 LIMIT 1
            )
            UNION ALL
            (
                SELECT queue_name, priority, available_at
                  FROM django_pgqueue_job
                 WHERE status = 'pending' AND queue_name > band.queue_name
                 ORDER BY queue_name, priority DESC, available_at, id
                 LIMIT 1
            )
          ) AS candidate
         ORDER BY candidate.queue_name, candidate.priority DESC
         LIMIT 1
     ) AS following
), waiting AS (
    SELECT band.queue_name,
           LEAST(sum(counted.jobs), 10000) AS due,
           min(band.available_at) FILTER (WHERE counted.jobs > 0) AS due_since
      FROM band
     CROSS JOIN LATERAL (
            SELECT count(*) AS jobs
              FROM (
                SELECT available_at
                  FROM django_pgqueue_job
                 WHERE status = 'pending'
                   AND queue_name = band.queue_name
                   AND priority = band.priority
                   AND available_at <= statement_timestamp()
                 ORDER BY available_at
                 LIMIT 10000
              ) AS first
         ) AS counted
     GROUP BY band.queue_name
), running AS (
    SELECT queue_name, count(*) AS jobs
      FROM (
        SELECT queue_name FROM django_pgqueue_job WHERE status = 'running' ORDER BY lease_until LIMIT 10000
      ) AS first
     GROUP BY queue_name
), failed AS (
    SELECT queue_name, count(*) AS jobs, max(finished_at) AS last_at
      FROM (
        SELECT queue_name, finished_at
          FROM django_pgqueue_job
         WHERE status = 'failed'
         ORDER BY finished_at DESC, id DESC
         LIMIT 10000
      ) AS last
     GROUP BY queue_name
), blocked AS (
    SELECT queue_name::varchar(128), sum(ready) AS ready, min(ready_since) AS ready_since, sum(waiting) AS waiting
      FROM pgqueue_blocked_jobs()
     GROUP BY queue_name
)
SELECT queue_name,
       LEAST(COALESCE(waiting.due, 0) + COALESCE(blocked.ready, 0), 10000)::int AS due,
       date_part('epoch', statement_timestamp())
           - date_part('epoch', LEAST(waiting.due_since, blocked.ready_since)) AS oldest_seconds,
       COALESCE(running.jobs, 0)::int AS running,
       COALESCE(failed.jobs, 0)::int AS dead_letters,
       failed.last_at AS last_dead_letter_at,
       LEAST(COALESCE(blocked.waiting, 0), 10000)::int AS blocked
  FROM waiting
  FULL JOIN blocked USING (queue_name)
  FULL JOIN running USING (queue_name)
  FULL JOIN failed USING (queue_name);

-- Finished attempts, as counted by the workers. Sum the rows of a period to get its totals.
CREATE OR REPLACE VIEW django_pgqueue_ended AS
SELECT figures.at, task.*
  FROM django_pgqueue_figures AS figures
 CROSS JOIN LATERAL jsonb_to_recordset(figures.tasks) AS task(
        queue_name text, task_path text, done int, retried int, failed int,
        waited_seconds float8, ran_seconds float8, waited jsonb, ran jsonb
     );
