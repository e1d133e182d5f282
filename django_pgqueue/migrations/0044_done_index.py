from django.db import models

from ._operations import AddIndexBeside, QueueMigration


class Migration(QueueMigration):
    atomic = False

    dependencies = [
        ("django_pgqueue", "0043_json_encoder"),
    ]

    operations = [
        AddIndexBeside(
            model_name="job",
            index=models.Index(fields=["task_path", "id"], name="pgqueue_job_done", condition=models.Q(status="done")),
        ),
    ]
