from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0017_restrict_functions"),
    ]

    operations = [
        WithShortLock(
            ["job", "lanecall"],
            migrations.AddField(
                model_name="job",
                name="lane_state",
                field=models.CharField(blank=True, max_length=16, null=True, verbose_name="state in the lane"),
            ),
            migrations.AddField(
                model_name="job",
                name="lane_place",
                field=models.BigIntegerField(blank=True, null=True, verbose_name="place in the lane"),
            ),
            migrations.AddField(
                model_name="job",
                name="admission",
                field=models.CharField(blank=True, max_length=16, null=True, verbose_name="admission"),
            ),
            migrations.AddField(
                model_name="job",
                name="if_exists",
                field=models.CharField(blank=True, max_length=16, null=True, verbose_name="if the key exists"),
            ),
            migrations.AddField(
                model_name="lanecall",
                name="started_at",
                field=models.DateTimeField(blank=True, null=True, verbose_name="started at"),
            ),
        ),
    ]
