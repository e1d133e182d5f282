from importlib import import_module

from django.db import migrations

from ._operations import RunPostgreSQL

FUNCTIONS_SQL = import_module("django_pgqueue.migrations.0007_lanes").FUNCTIONS_SQL


class Migration(migrations.Migration):
    """The functions of 0007 as they are now, for databases that have them as they were."""

    dependencies = [
        ("django_pgqueue", "0011_worker_stack"),
    ]

    operations = [
        RunPostgreSQL([FUNCTIONS_SQL], RunPostgreSQL.noop),
    ]
