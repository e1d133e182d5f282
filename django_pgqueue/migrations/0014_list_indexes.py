from django.db import models

from ._operations import AddIndexBeside, QueueMigration, RemoveIndexBeside


class Migration(QueueMigration):
    atomic = False

    dependencies = [
        ("django_pgqueue", "0013_messages"),
    ]

    operations = [
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                fields=["status", "id"],
                condition=models.Q(("status__in", ("held", "cancelled"))),
                name="pgqueue_job_aside",
            ),
        ),
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                fields=["-finished_at", "-id"],
                include=("queue_name", "task_path"),
                condition=models.Q(("status", "failed")),
                name="pgqueue_job_dead",
            ),
        ),
        RemoveIndexBeside(model_name="job", name="pgqueue_job_failed"),
    ]
