from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0014_list_indexes"),
    ]

    operations = [
        WithShortLock(
            ["worker"],
            migrations.AddField(
                model_name="worker",
                name="max_connections",
                field=models.IntegerField(blank=True, null=True, verbose_name="max connections"),
            ),
        ),
    ]
