from django.db import migrations, models

from ._operations import QueueMigration, RunPostgreSQL, copy_privileges

# The counters of 0.2.0 begin at midnight. Starting the totals there keeps them from jumping.
START_SQL = """
INSERT INTO django_pgqueue_totals (id, until, tasks)
SELECT 1, date_trunc('day', now(), 'UTC'), '[]' WHERE EXISTS (SELECT FROM django_pgqueue_figures)
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0015_worker_max_connections"),
    ]

    operations = [
        migrations.CreateModel(
            name="Totals",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("until", models.DateTimeField(verbose_name="until")),
                ("tasks", models.JSONField(verbose_name="tasks")),
            ],
            options={
                "verbose_name": "totals",
                "verbose_name_plural": "totals",
                "db_table": "django_pgqueue_totals",
                "default_permissions": ("view",),
            },
        ),
        RunPostgreSQL(
            [START_SQL, copy_privileges("django_pgqueue_figures", "django_pgqueue_totals")], RunPostgreSQL.noop
        ),
    ]
