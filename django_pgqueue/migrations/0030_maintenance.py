from django.db import migrations, models

from .. import sql
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock, copy_privileges


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0029_worker_release"),
    ]

    operations = [
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.AlterField(
                    model_name="job",
                    name="cancel_reason",
                    field=models.CharField(
                        blank=True,
                        choices=[
                            ("expired", "expired"),
                            ("dependency", "dependency failed"),
                            ("task", "cancelled by its task"),
                        ],
                        max_length=16,
                        null=True,
                        verbose_name="cancel reason",
                    ),
                ),
            ],
        ),
        WithShortLock(
            ["job", "worker", "figures", "cancelled"],
            migrations.AddField(
                model_name="worker",
                name="failing_routines",
                field=models.JSONField(blank=True, null=True, verbose_name="failing routines"),
            ),
            migrations.AddField(
                model_name="worker",
                name="run_interval",
                field=models.FloatField(blank=True, null=True, verbose_name="seconds between runs"),
            ),
            migrations.AddField(
                model_name="worker",
                name="stopped_at",
                field=models.DateTimeField(blank=True, null=True, verbose_name="stopped at"),
            ),
            RunPostgreSQL(sql.read("lane_cursors_1"), "DROP FUNCTION pgqueue_priority_raised CASCADE"),
            RunPostgreSQL(sql.read("superseded/pruning_1"), "DROP FUNCTION pgqueue_jobs_with_dependents"),
            RunPostgreSQL(
                [sql.read("cancelled_view_1"), copy_privileges("django_pgqueue_ended", "django_pgqueue_cancelled")],
                "DROP VIEW django_pgqueue_cancelled",
            ),
        ),
    ]
