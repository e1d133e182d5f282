from django.db import migrations, models

from .. import sql
from ..core.jsonb import JsonbEncoder
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock

UNDO_SQL = """
DROP TRIGGER pgqueue_job_failed ON django_pgqueue_job;
DROP FUNCTION pgqueue_job_failed;
"""


def _add_column(name: str, verbose_name: str) -> migrations.AddField:
    field = models.JSONField(blank=True, editable=False, encoder=JsonbEncoder, null=True, verbose_name=verbose_name)
    return migrations.AddField(model_name="job", name=name, field=field)


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0048_held_jobs_keep_their_place"),
    ]

    operations = [
        WithShortLock(
            ["job"],
            _add_column("on_dead_letter", "handler"),
            _add_column("dead_letter", "handled dead letter"),
            RunPostgreSQL([sql.read("dead_letter_handlers_1")], [UNDO_SQL]),
        ),
    ]
