from django.db import migrations, models

from ._operations import QueueMigration, RunPostgreSQL, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0041_job_index_condition"),
    ]

    operations = [
        WithShortLock(
            ["lanecall"],
            # On SQLite, AlterField would rebuild the table with indexes that earlier migrations don't remove there.
            RunPostgreSQL(
                "ALTER TABLE django_pgqueue_lanecall ALTER COLUMN job_id DROP NOT NULL",
                "ALTER TABLE django_pgqueue_lanecall ALTER COLUMN job_id SET NOT NULL",
                state_operations=[
                    migrations.AlterField(
                        model_name="lanecall",
                        name="job_id",
                        field=models.BigIntegerField(db_default=0, null=True, verbose_name="job"),
                    ),
                ],
            ),
        ),
    ]
