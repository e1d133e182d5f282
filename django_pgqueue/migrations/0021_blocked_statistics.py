from importlib import import_module

from .. import sql
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock, copy_privileges

RELEASED_VIEW_SQL = import_module("django_pgqueue.migrations.0010_figures").QUEUES_NOW_SQL

# The earlier trigger did not record when a job started. Now is the safe guess.
DATE_STARTS_SQL = """
UPDATE django_pgqueue_lanecall
   SET started_at = now()
 WHERE id = ANY(ARRAY(
        SELECT id FROM django_pgqueue_lanecall WHERE is_start AND started_at IS NULL FOR NO KEY UPDATE SKIP LOCKED
       ))
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0020_admission_triggers"),
    ]

    operations = [
        WithShortLock(
            ["queues_now", "ended"],
            RunPostgreSQL(
                [sql.read("superseded/blocked_jobs_0"), sql.read("superseded/views_2")],
                # Replacing a view cannot remove a column.
                [
                    "ALTER VIEW django_pgqueue_queues_now RENAME TO django_pgqueue_queues_before",
                    RELEASED_VIEW_SQL,
                    copy_privileges("django_pgqueue_queues_before", "django_pgqueue_queues_now"),
                    "DROP VIEW django_pgqueue_queues_before",
                    "DROP FUNCTION pgqueue_blocked_jobs",
                ],
            ),
        ),
        RunPostgreSQL([DATE_STARTS_SQL], RunPostgreSQL.noop),
    ]
