from importlib import import_module

from ._operations import QueueMigration, RunPostgreSQL

FUNCTIONS_SQL = import_module("django_pgqueue.migrations.0007_lanes").FUNCTIONS_SQL


class Migration(QueueMigration):
    """Replace the functions of 0007, of which a database may have an earlier version."""

    dependencies = [
        ("django_pgqueue", "0011_worker_stack"),
    ]

    operations = [
        RunPostgreSQL([FUNCTIONS_SQL], RunPostgreSQL.noop),
    ]
