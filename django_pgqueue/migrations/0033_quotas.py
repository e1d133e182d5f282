from django.db import migrations, models

from ._operations import QueueMigration, RunPostgreSQL, copy_privileges


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0032_worker_blocked_since"),
    ]

    operations = [
        migrations.CreateModel(
            name="QuotaState",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("name", models.CharField(max_length=255, verbose_name="name")),
                ("units", models.BigIntegerField(verbose_name="units per period")),
                ("period_seconds", models.FloatField(verbose_name="period in seconds")),
                ("booked_until", models.DateTimeField(verbose_name="booked until")),
                ("free_at", models.DateTimeField(verbose_name="free at")),
                ("snoozed_until", models.DateTimeField(blank=True, null=True, verbose_name="jobs snoozed until")),
                ("paused_until", models.DateTimeField(blank=True, null=True, verbose_name="paused until")),
                ("paused_seconds", models.FloatField(db_default=0, verbose_name="seconds paused")),
            ],
            options={
                "verbose_name": "quota",
                "verbose_name_plural": "quotas",
                "db_table": "django_pgqueue_quotastate",
                "default_permissions": ("view",),
                "constraints": [models.UniqueConstraint(fields=("name",), name="pgqueue_quota_name")],
            },
        ),
        RunPostgreSQL(copy_privileges("django_pgqueue_effect", "django_pgqueue_quotastate"), RunPostgreSQL.noop),
    ]
