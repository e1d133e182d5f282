from .. import sql
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0034_enqueue_privileges"),
    ]

    operations = [
        WithShortLock(
            ["schedule"],
            RunPostgreSQL([sql.read("schedules_1")], ["DROP FUNCTION pgqueue_schedule_written CASCADE"]),
        ),
    ]
