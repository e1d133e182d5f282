from .. import sql
from ._operations import QueueMigration, RunPostgreSQL

# The first function of the file.
EARLIER_REQUESTS_SQL = "".join(sql.read("dependencies_1").partition("END $$;")[:2])


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0030_maintenance"),
    ]

    operations = [
        RunPostgreSQL([sql.read("enqueue_1")], ["DROP FUNCTION pgqueue_enqueue"]),
        RunPostgreSQL([sql.read("dependency_requests_1")], [EARLIER_REQUESTS_SQL]),
    ]
