from django.db import migrations, models

import django_pgqueue.functions

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0012_lane_functions"),
    ]

    operations = [
        WithShortLock(
            ["pause"],
            migrations.AddField(
                model_name="pause",
                name="probe_at",
                field=models.DateTimeField(blank=True, null=True, verbose_name="next probe at"),
            ),
        ),
        migrations.CreateModel(
            name="ConsumedMessage",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("consumer", models.CharField(blank=True, max_length=255, verbose_name="consumer")),
                ("message_id", models.CharField(max_length=255, verbose_name="message id")),
                (
                    "consumed_at",
                    models.DateTimeField(
                        db_default=django_pgqueue.functions.ClockTimestamp(), verbose_name="consumed at"
                    ),
                ),
            ],
            options={
                "verbose_name": "consumed message",
                "verbose_name_plural": "consumed messages",
                "db_table": "django_pgqueue_consumedmessage",
                "default_permissions": ("view",),
                "indexes": [models.Index(fields=["consumed_at"], name="pgqueue_consumed_at")],
                "constraints": [
                    models.UniqueConstraint(fields=("consumer", "message_id"), name="pgqueue_consumed_once")
                ],
            },
        ),
    ]
