from django.db import migrations, models

from ._operations import AddIndexBeside


class Migration(migrations.Migration):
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
    ]
