from .. import sql
from ._operations import QueueMigration, RunPostgreSQL


class Migration(QueueMigration):
    """Only 0.3.0 called this function. Dropping it locks no table."""

    dependencies = [
        ("django_pgqueue", "0048_held_jobs_keep_their_place"),
    ]

    operations = [
        RunPostgreSQL(
            ["DROP FUNCTION IF EXISTS pgqueue_needed_jobs(bigint[])"], [sql.read("superseded/needed_jobs_1")]
        ),
    ]
