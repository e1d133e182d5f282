from django.db import models

from ._operations import AddIndexBeside, QueueMigration


class Migration(QueueMigration):
    atomic = False

    dependencies = [
        ("django_pgqueue", "0023_job_options"),
    ]

    operations = [
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                condition=models.Q(("expires_at__isnull", False), ("finished_at__isnull", True)),
                fields=["expires_at"],
                name="pgqueue_job_expiring",
            ),
        ),
    ]
