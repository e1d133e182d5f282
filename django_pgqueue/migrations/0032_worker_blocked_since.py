from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0031_enqueue_function"),
    ]

    operations = [
        WithShortLock(
            ["worker"],
            migrations.AddField(
                model_name="worker",
                name="blocked_since",
                field=models.DateTimeField(blank=True, null=True, verbose_name="event loop blocked since"),
            ),
        ),
    ]
