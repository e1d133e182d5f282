"""Give all JSON fields an encoder. Only Django's model state changes, so this takes no locks."""

from django.db import migrations, models

from django_pgqueue.core.jsonb import JsonbEncoder

from ._operations import QueueMigration

FIELDS = [
    migrations.AlterField(
        model_name="declaration",
        name="definitions",
        field=models.JSONField(encoder=JsonbEncoder, verbose_name="definitions"),
    ),
    migrations.AlterField(
        model_name="deferredcall",
        name="columns",
        field=models.JSONField(encoder=JsonbEncoder, verbose_name="columns of the job"),
    ),
    migrations.AlterField(
        model_name="effect",
        name="held_jobs",
        field=models.JSONField(default=list, encoder=JsonbEncoder, verbose_name="held jobs"),
    ),
    migrations.AlterField(
        model_name="effect",
        name="result",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="result"),
    ),
    migrations.AlterField(
        model_name="figures",
        name="tasks",
        field=models.JSONField(encoder=JsonbEncoder, verbose_name="tasks"),
    ),
    migrations.AlterField(
        model_name="job",
        name="arg_types",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="argument types"),
    ),
    migrations.AlterField(
        model_name="job",
        name="args",
        field=models.JSONField(default=list, encoder=JsonbEncoder, verbose_name="positional arguments"),
    ),
    migrations.AlterField(
        model_name="job",
        name="dependency_wait",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="wait for dependencies"),
    ),
    migrations.AlterField(
        model_name="job",
        name="history",
        field=models.JSONField(blank=True, editable=False, encoder=JsonbEncoder, null=True, verbose_name="history"),
    ),
    migrations.AlterField(
        model_name="job",
        name="initial_metadata",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="initial metadata"),
    ),
    migrations.AlterField(
        model_name="job",
        name="kwargs",
        field=models.JSONField(default=dict, encoder=JsonbEncoder, verbose_name="keyword arguments"),
    ),
    migrations.AlterField(
        model_name="job",
        name="metadata",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="metadata"),
    ),
    migrations.AlterField(
        model_name="job",
        name="progress",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="progress"),
    ),
    migrations.AlterField(
        model_name="job",
        name="return_types",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="return types"),
    ),
    migrations.AlterField(
        model_name="job",
        name="return_value",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="return value"),
    ),
    migrations.AlterField(
        model_name="lanecall",
        name="override",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="override"),
    ),
    migrations.AlterField(
        model_name="pause",
        name="heeded_by",
        field=models.JSONField(default=list, encoder=JsonbEncoder, verbose_name="acknowledged by"),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="args",
        field=models.JSONField(blank=True, default=list, encoder=JsonbEncoder, verbose_name="positional arguments"),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="keys",
        field=models.JSONField(blank=True, editable=False, encoder=JsonbEncoder, null=True, verbose_name="keys"),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="kwargs",
        field=models.JSONField(blank=True, default=dict, encoder=JsonbEncoder, verbose_name="keyword arguments"),
    ),
    migrations.AlterField(
        model_name="taskpause",
        name="acknowledged_by",
        field=models.JSONField(default=list, encoder=JsonbEncoder, verbose_name="acknowledged by"),
    ),
    migrations.AlterField(
        model_name="totals",
        name="tasks",
        field=models.JSONField(encoder=JsonbEncoder, verbose_name="tasks"),
    ),
    migrations.AlterField(
        model_name="worker",
        name="failing_routines",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="failing routines"),
    ),
    migrations.AlterField(
        model_name="worker",
        name="refused",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="refused jobs"),
    ),
    migrations.AlterField(
        model_name="worker",
        name="serves",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="served queues"),
    ),
    migrations.AlterField(
        model_name="worker",
        name="stack",
        field=models.JSONField(blank=True, encoder=JsonbEncoder, null=True, verbose_name="stack"),
    ),
]


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0042_nullable_check_job"),
    ]

    operations = [migrations.SeparateDatabaseAndState(state_operations=FIELDS)]
