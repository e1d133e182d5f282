from .. import sql
from ._operations import QueueMigration, RunPostgreSQL


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0039_override_index"),
    ]

    operations = [
        RunPostgreSQL([sql.read("blocked_jobs_1")], [sql.read("superseded/blocked_jobs_0")]),
    ]
