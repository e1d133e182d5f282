from django.db import migrations, models

import django_pgqueue.functions

from ._operations import QueueMigration, RunPostgreSQL, copy_privileges


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0036_replan_schedules"),
    ]

    operations = [
        migrations.CreateModel(
            name="TaskPause",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("task_path", models.TextField(verbose_name="task")),
                ("paused_by", models.CharField(max_length=255, verbose_name="paused by")),
                ("note", models.TextField(blank=True, verbose_name="note")),
                (
                    "paused_at",
                    models.DateTimeField(
                        db_default=django_pgqueue.functions.ClockTimestamp(), verbose_name="paused at"
                    ),
                ),
                ("until", models.DateTimeField(blank=True, null=True, verbose_name="until")),
                ("acknowledged_by", models.JSONField(default=list, verbose_name="acknowledged by")),
            ],
            options={
                "verbose_name": "paused task",
                "verbose_name_plural": "paused tasks",
                "db_table": "django_pgqueue_taskpause",
                "default_permissions": ("view",),
                "constraints": [
                    models.UniqueConstraint(fields=("task_path", "paused_by"), name="pgqueue_taskpause_by")
                ],
            },
        ),
        RunPostgreSQL(copy_privileges("django_pgqueue_pause", "django_pgqueue_taskpause"), RunPostgreSQL.noop),
    ]
