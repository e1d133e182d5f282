from .. import sql
from ._operations import QueueMigration, RunPostgreSQL


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0033_quotas"),
    ]

    operations = [
        RunPostgreSQL([sql.read("expiry_1")], ["DROP FUNCTION pgqueue_unanswered_jobs"]),
        RunPostgreSQL([sql.read("enqueue_2")], [sql.read("superseded/enqueue_1")]),
    ]
