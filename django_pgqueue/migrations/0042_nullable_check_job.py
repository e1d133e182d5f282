from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0041_job_index_condition"),
    ]

    operations = [
        WithShortLock(
            ["lanecall"],
            migrations.AlterField(
                model_name="lanecall",
                name="job_id",
                field=models.BigIntegerField(db_default=0, null=True, verbose_name="job"),
            ),
        ),
    ]
