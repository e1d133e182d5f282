import django.db.models.expressions
from django.db import models

from ._operations import AddIndexBeside, QueueMigration


class Migration(QueueMigration):
    atomic = False

    dependencies = [
        ("django_pgqueue", "0007_lanes"),
    ]

    operations = [
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                models.F("lane"),
                models.F("status"),
                django.db.models.expressions.CombinedExpression(models.F("priority"), "*", models.Value(-1)),
                models.F("id"),
                condition=models.Q(("lane__isnull", False), ("status__in", ("pending", "blocked", "running"))),
                name="pgqueue_job_lane",
            ),
        ),
    ]
