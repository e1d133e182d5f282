from .. import sql
from ._operations import QueueMigration, RunPostgreSQL

RELEASED_FUNCTION_SQL = sql.read("views_3").partition("-- The current contents of each queue.")[0]


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0039_override_index"),
    ]

    operations = [
        RunPostgreSQL([sql.read("blocked_jobs_1")], [RELEASED_FUNCTION_SQL]),
    ]
