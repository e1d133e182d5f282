from django.db import migrations, models
from django.db.models.functions import Now

from django_pgqueue.migrations._operations import QueueMigration, RunPostgreSQL, copy_privileges

TABLE = "django_pgqueue_celery_revocation"


class Migration(QueueMigration):
    initial = True
    dependencies = [("django_pgqueue", "0001_initial")]

    operations = [
        migrations.CreateModel(
            name="Revocation",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("stamp", models.TextField(blank=True)),
                ("value", models.TextField(db_index=True)),
                ("revoked_at", models.DateTimeField(db_default=Now(), db_index=True)),
            ],
            options={"default_permissions": ()},
        ),
        RunPostgreSQL(copy_privileges("django_pgqueue_job", TABLE), RunPostgreSQL.noop),
    ]
