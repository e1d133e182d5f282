from typing import Any

from django.db import migrations, models

from .. import sql
from ..core.jsonb import JsonbEncoder
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock

UNDO_SQL = """
DROP TRIGGER pgqueue_dead_letter ON django_pgqueue_job;
DROP FUNCTION pgqueue_dead_letter;
"""


def _add_column(name: str, kind: type[models.Field], verbose_name: str, **options: Any) -> migrations.AddField:
    field = kind(blank=True, editable=False, null=True, verbose_name=verbose_name, **options)
    return migrations.AddField(model_name="job", name=name, field=field)


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0048_held_jobs_keep_their_place"),
    ]

    operations = [
        WithShortLock(
            ["job"],
            _add_column("on_dead_letter", models.JSONField, "handler", encoder=JsonbEncoder),
            _add_column("handler_job_id", models.BigIntegerField, "job of the handler"),
            _add_column("dead_letter", models.JSONField, "handled dead letter", encoder=JsonbEncoder),
            _add_column("snooze_reason", models.TextField, "reason for the last snooze"),
            _add_column("snooze_version", models.BigIntegerField, "claim version of the last snooze"),
            RunPostgreSQL([sql.read("superseded/dead_letter_handlers_1")], [UNDO_SQL]),
            RunPostgreSQL([sql.read("deleted_jobs_1")], [sql.read("superseded/deleted_jobs_0")]),
        ),
    ]
