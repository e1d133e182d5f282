from importlib import import_module

from .. import sql
from ._operations import QueueMigration, RunPostgreSQL

# PostgreSQL checks this privilege when a trigger is created, not when it fires.
REVOKE_SQL = "REVOKE EXECUTE ON FUNCTION pgqueue_lane() FROM PUBLIC"
GRANT_SQL = "GRANT EXECUTE ON FUNCTION pgqueue_lane() TO PUBLIC"

RELEASED_FUNCTIONS_SQL = import_module("django_pgqueue.migrations.0007_lanes").FUNCTIONS_SQL


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0016_totals"),
    ]

    operations = [
        RunPostgreSQL([REVOKE_SQL, sql.read("job_ids_2")], [GRANT_SQL, RELEASED_FUNCTIONS_SQL]),
    ]
