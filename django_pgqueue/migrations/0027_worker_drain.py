from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0026_job_history"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="worker",
            options={
                "default_permissions": ("view",),
                "permissions": [("drain_worker", "Can drain and resume worker")],
                "verbose_name": "worker",
                "verbose_name_plural": "workers",
            },
        ),
        WithShortLock(
            ["worker"],
            migrations.AddField(
                model_name="worker",
                name="drained_at",
                field=models.DateTimeField(blank=True, null=True, verbose_name="drained at"),
            ),
            migrations.AddField(
                model_name="worker",
                name="is_claiming",
                field=models.BooleanField(blank=True, null=True, verbose_name="claims jobs"),
            ),
        ),
    ]
