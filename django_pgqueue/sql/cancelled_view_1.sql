-- Jobs that their task cancelled, as counted by the workers. See views_3.sql for the other views.
CREATE OR REPLACE VIEW django_pgqueue_cancelled AS
SELECT figures.at, task.*
  FROM django_pgqueue_figures AS figures
 CROSS JOIN LATERAL jsonb_to_recordset(figures.tasks) AS task(queue_name text, task_path text, cancelled int)
 WHERE cancelled > 0;
