from .. import sql
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock, copy_privileges


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0027_worker_drain"),
    ]

    operations = [
        WithShortLock(
            ["queues_now", "ended", "expired"],
            RunPostgreSQL(
                [
                    sql.read("superseded/blocked_jobs_0"),
                    sql.read("views_3"),
                    copy_privileges("django_pgqueue_ended", "django_pgqueue_expired"),
                ],
                # Replacing a view cannot remove a column.
                [
                    "ALTER VIEW django_pgqueue_queues_now RENAME TO django_pgqueue_queues_before",
                    sql.read("superseded/blocked_jobs_0"),
                    sql.read("superseded/views_2"),
                    copy_privileges("django_pgqueue_queues_before", "django_pgqueue_queues_now"),
                    "DROP VIEW django_pgqueue_queues_before, django_pgqueue_expired",
                ],
            ),
        ),
    ]
