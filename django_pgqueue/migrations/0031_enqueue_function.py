from .. import sql
from ._operations import QueueMigration, RunPostgreSQL


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0030_maintenance"),
    ]

    operations = [
        RunPostgreSQL([sql.read("superseded/enqueue_1")], ["DROP FUNCTION pgqueue_enqueue"]),
        RunPostgreSQL([sql.read("dependency_requests_1")], [sql.read("superseded/dependency_requests_0")]),
    ]
