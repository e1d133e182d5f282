from django.db import models

from ._operations import AddIndexBeside, QueueMigration


class Migration(QueueMigration):
    atomic = False

    dependencies = [
        ("django_pgqueue", "0038_limit_overrides"),
    ]

    operations = [
        AddIndexBeside(
            model_name="lanecall",
            index=models.Index(
                condition=models.Q(("override__isnull", False)), fields=["lane"], name="pgqueue_lanecall_override"
            ),
        ),
    ]
