from django.db import migrations, models

from .. import sql
from ..core.jsonb import JsonbEncoder
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock

UNDO_SQL = """
DROP TRIGGER pgqueue_dead_letter_requeued ON django_pgqueue_job;
DROP FUNCTION pgqueue_dead_letter_requeued;
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0050_drop_unused_function"),
    ]

    operations = [
        WithShortLock(
            ["job"],
            migrations.AddField(
                model_name="job",
                name="clean_claim_at",
                field=models.DateTimeField(
                    blank=True, editable=False, null=True, verbose_name="last claim of an unused handler"
                ),
            ),
            migrations.AddField(
                model_name="job",
                name="effect_ids",
                field=models.JSONField(
                    blank=True, editable=False, encoder=JsonbEncoder, null=True, verbose_name="effects of the handler"
                ),
            ),
            RunPostgreSQL(
                [sql.read("dead_letter_handlers_2")], [UNDO_SQL, sql.read("superseded/dead_letter_handlers_1")]
            ),
            RunPostgreSQL([sql.read("enqueue_deferred_3")], [sql.read("superseded/enqueue_deferred_2")]),
        ),
    ]
