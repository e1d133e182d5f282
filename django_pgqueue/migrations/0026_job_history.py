from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0025_dependencies"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="job",
            options={
                "default_permissions": ("view",),
                "permissions": [
                    ("requeue_job", "Can requeue job"),
                    ("cancel_job", "Can cancel job"),
                    ("hold_job", "Can hold job"),
                    ("start_job", "Can start blocked job anyway"),
                    ("discard_job", "Can discard job"),
                    ("expedite_job", "Can run scheduled job now"),
                    ("move_job", "Can change queue and priority of job"),
                    ("edit_job", "Can edit arguments of job and requeue it"),
                    ("repeat_job", "Can run job again"),
                ],
                "verbose_name": "job",
                "verbose_name_plural": "jobs",
            },
        ),
        WithShortLock(
            ["job"],
            migrations.AddField(
                model_name="job",
                name="history",
                field=models.JSONField(blank=True, editable=False, null=True, verbose_name="history"),
            ),
        ),
    ]
