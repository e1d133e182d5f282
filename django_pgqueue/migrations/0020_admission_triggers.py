from importlib import import_module

from django.db import migrations, models

import django_pgqueue.functions

from .. import sql
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock, copy_privileges

RELEASED_FUNCTIONS_SQL = import_module("django_pgqueue.migrations.0007_lanes").FUNCTIONS_SQL

GRANTS_SQL = [
    copy_privileges("django_pgqueue_lanecall", "django_pgqueue_laneoffer"),
    copy_privileges("django_pgqueue_job", "django_pgqueue_deferredcall"),
    # An enqueue deletes the calls that it supersedes.
    copy_privileges(
        "django_pgqueue_job", "django_pgqueue_deferredcall", "CASE privilege_type WHEN 'INSERT' THEN 'DELETE' END"
    ),
]

# The earlier code knows no deferred calls, so they become jobs without their job key. Its trigger would never remove
# the checks by which held jobs stop their lanes, nor those that loaddata has restored.
UNDO_SQL = """
UPDATE django_pgqueue_deferredcall SET columns = columns - 'job_key';
SELECT pgqueue_enqueue_deferred(task_path, job_key, nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')))
  FROM (SELECT DISTINCT task_path, job_key FROM django_pgqueue_deferredcall) AS call;

UPDATE django_pgqueue_lanecall
   SET due_at = CASE WHEN EXISTS (SELECT FROM django_pgqueue_job AS job WHERE job.id = job_id AND status = 'failed')
                     THEN 'infinity' ELSE now() END
 WHERE claim_version IS NOT NULL AND due_at > '9000-01-01';

DROP TRIGGER pgqueue_key_freed ON django_pgqueue_job;
DROP TRIGGER pgqueue_call_deferred ON django_pgqueue_deferredcall;
DROP FUNCTION pgqueue_key_freed, pgqueue_call_deferred, pgqueue_enqueue_deferred, pgqueue_request_check;
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0019_admission_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="DeferredCall",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("job_id", models.BigIntegerField(verbose_name="job")),
                ("task_path", models.CharField(max_length=512, verbose_name="task")),
                ("job_key", models.CharField(max_length=255, verbose_name="job key")),
                ("columns", models.JSONField(verbose_name="columns of the job")),
                ("max_delay", models.FloatField(blank=True, null=True, verbose_name="max delay in seconds")),
                (
                    "created_at",
                    models.DateTimeField(
                        db_default=django_pgqueue.functions.ClockTimestamp(), verbose_name="created at"
                    ),
                ),
            ],
            options={
                "verbose_name": "deferred call",
                "verbose_name_plural": "deferred calls",
                "db_table": "django_pgqueue_deferredcall",
                "default_permissions": ("view",),
                "indexes": [models.Index(fields=["task_path", "job_key"], name="pgqueue_deferredcall_key")],
            },
        ),
        migrations.CreateModel(
            name="LaneOffer",
            fields=[
                (
                    "id",
                    models.UUIDField(
                        db_default=django_pgqueue.functions.RandomUUID(),
                        primary_key=True,
                        serialize=False,
                        verbose_name="id",
                    ),
                ),
                ("lane", models.CharField(max_length=520, verbose_name="lane")),
                ("queue_name", models.CharField(max_length=128, verbose_name="queue")),
                ("priority", models.SmallIntegerField(verbose_name="priority")),
                (
                    "made_at",
                    models.DateTimeField(
                        db_default=django_pgqueue.functions.ClockTimestamp(), verbose_name="created at"
                    ),
                ),
            ],
            options={
                "verbose_name": "offer of a lane",
                "verbose_name_plural": "offers of lanes",
                "db_table": "django_pgqueue_laneoffer",
                "default_permissions": ("view",),
                "indexes": [
                    models.Index(fields=["lane"], name="pgqueue_laneoffer_lane"),
                    models.Index(fields=["queue_name", "made_at"], name="pgqueue_laneoffer_queue"),
                ],
            },
        ),
        RunPostgreSQL([*GRANTS_SQL], RunPostgreSQL.noop),
        WithShortLock(
            ["job"],
            RunPostgreSQL(
                [
                    sql.read("superseded/lane_trigger_2"),
                    sql.read("lanes_2"),
                    sql.read("superseded/enqueue_deferred_1"),
                    sql.read("deferred_calls_1"),
                ],
                [UNDO_SQL, RELEASED_FUNCTIONS_SQL, sql.read("job_ids_2")],
            ),
        ),
    ]
