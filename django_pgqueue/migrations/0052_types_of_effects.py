from django.db import migrations, models

from ..core.jsonb import JsonbEncoder
from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0051_what_handlers_have_done"),
    ]

    operations = [
        WithShortLock(
            ["effect"],
            migrations.AddField(
                model_name="effect",
                name="result_types",
                field=models.JSONField(
                    blank=True, editable=False, encoder=JsonbEncoder, null=True, verbose_name="return types"
                ),
            ),
        ),
    ]
