from .. import sql
from ._operations import QueueMigration, RunPostgreSQL


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0049_handlers_and_snooze_reasons"),
    ]

    operations = [
        RunPostgreSQL(["DROP FUNCTION IF EXISTS pgqueue_needed_jobs"], [sql.read("superseded/needed_jobs_1")]),
    ]
