from django.db import migrations, models

import django_pgqueue.functions

from ._operations import QueueMigration, RunPostgreSQL, WithShortLock

# What is in each queue now. It reads a few rows for each queue and priority, and counts up to 10,000, whatever the size
# of the table: see `db.scan` for the way through the index.
QUEUES_NOW_SQL = """
CREATE VIEW django_pgqueue_queues_now AS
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
)
SELECT queue_name,
       COALESCE(waiting.due, 0)::int AS due,
       date_part('epoch', statement_timestamp()) - date_part('epoch', waiting.due_since) AS oldest_seconds,
       COALESCE(running.jobs, 0)::int AS running,
       COALESCE(failed.jobs, 0)::int AS dead_letters,
       failed.last_at AS last_dead_letter_at
  FROM waiting
  FULL JOIN running USING (queue_name)
  FULL JOIN failed USING (queue_name)
"""

# What has ended, as workers have counted it. Sum over the rows of a period.
ENDED_SQL = """
CREATE VIEW django_pgqueue_ended AS
SELECT figures.at, task.*
  FROM django_pgqueue_figures AS figures
 CROSS JOIN LATERAL jsonb_to_recordset(figures.tasks) AS task(
        queue_name text, task_path text, done int, retried int, failed int,
        waited_seconds float8, ran_seconds float8, waited jsonb, ran jsonb
     )
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0009_effects"),
    ]

    operations = [
        migrations.CreateModel(
            name="Figures",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                (
                    "at",
                    models.DateTimeField(
                        db_default=django_pgqueue.functions.ClockTimestamp(), verbose_name="counted at"
                    ),
                ),
                ("step", models.IntegerField(db_default=0, verbose_name="step")),
                ("tasks", models.JSONField(verbose_name="tasks")),
            ],
            options={
                "verbose_name": "figures",
                "verbose_name_plural": "figures",
                "db_table": "django_pgqueue_figures",
                "default_permissions": ("view",),
                "indexes": [models.Index(fields=["at"], name="pgqueue_figures_at")],
            },
        ),
        WithShortLock(
            ["queues_now", "ended"],
            RunPostgreSQL([QUEUES_NOW_SQL, ENDED_SQL], ["DROP VIEW django_pgqueue_ended, django_pgqueue_queues_now"]),
        ),
        WithShortLock(
            ["job"],
            migrations.AddField(
                model_name="job",
                name="trace",
                field=models.TextField(blank=True, editable=False, null=True, verbose_name="trace"),
            ),
        ),
    ]
