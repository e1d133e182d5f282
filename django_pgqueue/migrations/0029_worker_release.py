from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0028_statistics_views"),
    ]

    operations = [
        WithShortLock(
            ["worker"],
            migrations.AddField(
                model_name="worker",
                name="release",
                field=models.SmallIntegerField(blank=True, null=True, verbose_name="release"),
            ),
        ),
    ]
