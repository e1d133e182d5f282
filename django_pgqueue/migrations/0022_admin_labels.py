"""Reword labels and help texts. Only Django's model state changes, so this takes no locks."""

from django.core.validators import MinValueValidator
from django.db import migrations, models

from django_pgqueue.functions import ClockTimestamp

from ._operations import QueueMigration

LABELS = [
    migrations.AlterModelOptions(
        name="figures",
        options={
            "default_permissions": ("view",),
            "verbose_name": "worker statistics",
            "verbose_name_plural": "worker statistics",
        },
    ),
    migrations.AlterModelOptions(
        name="lanecall",
        options={
            "default_permissions": ("view",),
            "verbose_name": "admission check",
            "verbose_name_plural": "admission checks",
        },
    ),
    migrations.AlterModelOptions(
        name="lanefloor",
        options={
            "default_permissions": ("view",),
            "verbose_name": "admission cursor",
            "verbose_name_plural": "admission cursors",
        },
    ),
    migrations.AlterModelOptions(
        name="laneoffer",
        options={
            "default_permissions": ("view",),
            "verbose_name": "admission offer",
            "verbose_name_plural": "admission offers",
        },
    ),
    migrations.AlterField(
        model_name="effect",
        name="began_at",
        field=models.DateTimeField(db_default=ClockTimestamp(), verbose_name="started at"),
    ),
    migrations.AlterField(
        model_name="effect",
        name="status",
        field=models.CharField(
            choices=[
                ("begun", "started"),
                ("unknown", "unknown"),
                ("happened", "happened"),
                ("unstored", "happened, result not stored"),
            ],
            max_length=16,
            verbose_name="status",
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="attempts",
        field=models.IntegerField(
            default=0,
            help_text="Attempts started since the job was enqueued or requeued.",
            validators=[MinValueValidator(0)],
            verbose_name="attempts",
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="available_at",
        field=models.DateTimeField(
            db_default=ClockTimestamp(), help_text="The job does not run before this time.", verbose_name="available at"
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="claim_version",
        field=models.BigIntegerField(
            default=0,
            help_text="Increases with each claim. A worker with an older version can no longer change the job.",
            verbose_name="claim version",
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="lane",
        field=models.CharField(blank=True, max_length=520, null=True, verbose_name="concurrency group"),
    ),
    migrations.AlterField(
        model_name="job",
        name="lane_limit",
        field=models.SmallIntegerField(blank=True, null=True, verbose_name="concurrency limit"),
    ),
    migrations.AlterField(
        model_name="job",
        name="lane_place",
        field=models.BigIntegerField(blank=True, null=True, verbose_name="position in the group"),
    ),
    migrations.AlterField(
        model_name="job",
        name="lane_rate",
        field=models.IntegerField(blank=True, null=True, verbose_name="starts per period"),
    ),
    migrations.AlterField(
        model_name="job",
        name="lane_state",
        field=models.CharField(blank=True, max_length=16, null=True, verbose_name="state in the group"),
    ),
    migrations.AlterField(
        model_name="job",
        name="lane_waits",
        field=models.BooleanField(blank=True, null=True, verbose_name="blocks its group on failure"),
    ),
    migrations.AlterField(
        model_name="job",
        name="lease_until",
        field=models.DateTimeField(
            blank=True,
            help_text="The job is recovered unless its worker renews the lease before this time.",
            null=True,
            verbose_name="lease expires at",
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="max_attempts",
        field=models.IntegerField(
            default=5,
            help_text="The job fails permanently after this many attempts.",
            validators=[MinValueValidator(1)],
            verbose_name="max attempts",
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="snoozes",
        field=models.IntegerField(
            db_default=0,
            help_text="How many times the task postponed itself without using an attempt.",
            verbose_name="snoozes",
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="started_at",
        field=models.DateTimeField(
            blank=True, help_text="When the first attempt started.", null=True, verbose_name="started at"
        ),
    ),
    migrations.AlterField(
        model_name="job",
        name="task_path",
        field=models.CharField(help_text="The dotted path of the task function.", max_length=512, verbose_name="task"),
    ),
    migrations.AlterField(
        model_name="jobattempt",
        name="attempt",
        field=models.IntegerField(
            help_text="The attempt number since the job was enqueued or requeued.", verbose_name="attempt"
        ),
    ),
    migrations.AlterField(
        model_name="jobattempt",
        name="counted",
        field=models.BooleanField(
            help_text="Whether this attempt counts toward the job's max attempts.", verbose_name="counted"
        ),
    ),
    migrations.AlterField(
        model_name="jobattempt",
        name="fingerprint",
        field=models.CharField(
            help_text="Groups errors that probably have the same cause.", max_length=32, verbose_name="fingerprint"
        ),
    ),
    migrations.AlterField(
        model_name="lanecall",
        name="lane",
        field=models.CharField(max_length=520, verbose_name="concurrency group"),
    ),
    migrations.AlterField(
        model_name="lanefloor",
        name="lane",
        field=models.CharField(max_length=520, primary_key=True, serialize=False, verbose_name="concurrency group"),
    ),
    migrations.AlterField(
        model_name="laneoffer",
        name="lane",
        field=models.CharField(max_length=520, verbose_name="concurrency group"),
    ),
    migrations.AlterField(
        model_name="pause",
        name="heeded_by",
        field=models.JSONField(default=list, verbose_name="acknowledged by"),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="every_seconds",
        field=models.IntegerField(
            blank=True, help_text="An alternative to a cron expression.", null=True, verbose_name="interval in seconds"
        ),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="expression",
        field=models.CharField(
            blank=True,
            help_text="Minute, hour, day, month and day of week, such as “30 2 * * mon-fri”, or an alias like @daily.",
            max_length=255,
            verbose_name="cron expression",
        ),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="is_enabled",
        field=models.BooleanField(default=True, verbose_name="enabled"),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="missed",
        field=models.CharField(
            choices=[
                ("latest", "run the most recent one"),
                ("all", "run all from the last 24 hours"),
                ("skip", "skip them"),
            ],
            default="latest",
            max_length=16,
            verbose_name="missed runs",
        ),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="overlap",
        field=models.BooleanField(
            default=False,
            help_text="Whether to enqueue a job while an earlier one is unfinished.",
            verbose_name="may overlap",
        ),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="task_path",
        field=models.CharField(help_text="The dotted path of the task function.", max_length=512, verbose_name="task"),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="tick_argument",
        field=models.CharField(
            blank=True,
            help_text="The name of a keyword argument that receives the scheduled time of the run.",
            max_length=255,
            verbose_name="scheduled time argument",
        ),
    ),
    migrations.AlterField(
        model_name="schedule",
        name="time_zone",
        field=models.CharField(
            default="UTC", help_text="The time zone of the cron expression.", max_length=64, verbose_name="time zone"
        ),
    ),
    migrations.AlterField(
        model_name="scheduleprogress",
        name="last_at",
        field=models.DateTimeField(null=True, verbose_name="last scheduled time"),
    ),
    migrations.AlterField(
        model_name="scheduleprogress",
        name="planned_for",
        field=models.DateTimeField(verbose_name="planned for the change made at"),
    ),
    migrations.AlterField(
        model_name="scheduleprogress",
        name="skipped_for",
        field=models.CharField(
            blank=True,
            choices=[
                ("overlap", "the previous job had not finished"),
                ("missed", "no worker was running"),
                ("problem", "an error occurred"),
            ],
            db_default="",
            max_length=16,
            verbose_name="skip reason",
        ),
    ),
    migrations.AlterField(
        model_name="worker",
        name="concurrency",
        field=models.IntegerField(
            help_text="How many jobs the worker can run at the same time.", verbose_name="concurrency"
        ),
    ),
    migrations.AlterField(
        model_name="worker",
        name="turned_at",
        field=models.DateTimeField(
            blank=True,
            help_text="When the worker's slowest control loop last completed its database work.",
            null=True,
            verbose_name="last loop iteration at",
        ),
    ),
]


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0021_blocked_statistics"),
    ]

    operations = [
        migrations.SeparateDatabaseAndState(state_operations=LABELS),
    ]
