from django.db import migrations, models

from ._operations import QueueMigration, RunPostgreSQL, WithShortLock

# Without its columns, an override is an ordinary check. Running it now releases the jobs that it has held back.
END_OVERRIDES_SQL = "UPDATE django_pgqueue_lanecall SET due_at = clock_timestamp() WHERE override IS NOT NULL"


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0037_paused_tasks"),
    ]

    operations = [
        WithShortLock(
            ["lanecall"],
            migrations.AddField(
                model_name="lanecall",
                name="max_running",
                field=models.SmallIntegerField(blank=True, null=True, verbose_name="max running"),
            ),
            migrations.AddField(
                model_name="lanecall",
                name="starts_per_second",
                field=models.FloatField(blank=True, null=True, verbose_name="starts per second"),
            ),
            migrations.AddField(
                model_name="lanecall",
                name="override",
                field=models.JSONField(blank=True, null=True, verbose_name="override"),
            ),
            RunPostgreSQL(RunPostgreSQL.noop, [END_OVERRIDES_SQL]),
        ),
    ]
