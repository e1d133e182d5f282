import django.db.models.deletion
from django.db import migrations, models

import django_pgqueue.functions

from .. import sql
from ._operations import QueueMigration, RunPostgreSQL, WithShortLock, copy_privileges

GRANTS_SQL = [
    copy_privileges("django_pgqueue_job", "django_pgqueue_jobdependency"),
    copy_privileges("django_pgqueue_job", "django_pgqueue_dependencycheck"),
]

# The earlier code would start waiting jobs too early or never, so they are held for an operator.
UNDO_SQL = """
DROP TRIGGER pgqueue_dependencies_added ON django_pgqueue_jobdependency;
DROP TRIGGER pgqueue_dependency_changed ON django_pgqueue_job;
DROP TRIGGER pgqueue_jobs_deleted ON django_pgqueue_job;
DROP FUNCTION pgqueue_dependencies_added, pgqueue_dependency_changed, pgqueue_jobs_deleted, pgqueue_needed_jobs,
              pgqueue_request_dependency_checks;

UPDATE django_pgqueue_job
   SET status = CASE status WHEN 'blocked' THEN 'held' ELSE status END,
       lane = COALESCE(lane, dependency_wait ->> 'lane'),
       lane_state = NULL,
       dependency_wait = NULL
 WHERE id = ANY(ARRAY(SELECT job_id FROM django_pgqueue_jobdependency)) AND dependency_wait IS NOT NULL;
"""


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0024_expiry_index"),
    ]

    operations = [
        migrations.CreateModel(
            name="DependencyCheck",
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
                (
                    "created_at",
                    models.DateTimeField(
                        db_default=django_pgqueue.functions.ClockTimestamp(), verbose_name="created at"
                    ),
                ),
                ("kind", models.CharField(max_length=16, verbose_name="kind")),
                ("job_id", models.BigIntegerField(verbose_name="job")),
                ("after", models.BigIntegerField(db_default=0, verbose_name="after")),
            ],
            options={
                "verbose_name": "dependency check",
                "verbose_name_plural": "dependency checks",
                "db_table": "django_pgqueue_dependencycheck",
                "default_permissions": ("view",),
                "indexes": [models.Index(fields=["created_at"], name="pgqueue_dependencycheck_age")],
            },
        ),
        migrations.CreateModel(
            name="JobDependency",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("had_succeeded", models.BooleanField(blank=True, null=True, verbose_name="had succeeded")),
            ],
            options={
                "verbose_name": "dependency",
                "verbose_name_plural": "dependencies",
                "db_table": "django_pgqueue_jobdependency",
                "default_permissions": ("view",),
            },
        ),
        migrations.AddField(
            model_name="jobdependency",
            name="depends_on",
            field=models.ForeignKey(
                db_constraint=False,
                db_index=False,
                on_delete=django.db.models.deletion.DO_NOTHING,
                related_name="+",
                to="django_pgqueue.job",
                verbose_name="depends on",
            ),
        ),
        migrations.AddField(
            model_name="jobdependency",
            name="job",
            field=models.ForeignKey(
                db_constraint=False,
                db_index=False,
                on_delete=django.db.models.deletion.DO_NOTHING,
                related_name="+",
                to="django_pgqueue.job",
                verbose_name="job",
            ),
        ),
        migrations.AddIndex(
            model_name="jobdependency",
            index=models.Index(fields=["depends_on", "job"], name="pgqueue_dependency_reverse"),
        ),
        migrations.AddConstraint(
            model_name="jobdependency",
            constraint=models.UniqueConstraint(fields=("job", "depends_on"), name="pgqueue_dependency"),
        ),
        RunPostgreSQL([*GRANTS_SQL], RunPostgreSQL.noop),
        WithShortLock(
            ["job"],
            RunPostgreSQL(
                [
                    sql.read("superseded/dependency_requests_0"),
                    sql.read("superseded/needed_jobs_1"),
                    sql.read("superseded/deleted_jobs_0"),
                    sql.read("dependencies_1"),
                ],
                [UNDO_SQL],
            ),
        ),
    ]
