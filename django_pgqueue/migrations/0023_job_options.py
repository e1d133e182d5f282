from django.db import migrations, models

from ._operations import QueueMigration, WithShortLock


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0022_admin_labels"),
    ]

    operations = [
        WithShortLock(
            ["job", "jobattempt"],
            migrations.AddField(
                model_name="job",
                name="arg_types",
                field=models.JSONField(blank=True, null=True, verbose_name="argument types"),
            ),
            migrations.AddField(
                model_name="job",
                name="cancel_reason",
                field=models.CharField(
                    blank=True,
                    choices=[("expired", "expired"), ("dependency", "dependency failed")],
                    max_length=16,
                    null=True,
                    verbose_name="cancel reason",
                ),
            ),
            migrations.AddField(
                model_name="job",
                name="dependency_wait",
                field=models.JSONField(blank=True, null=True, verbose_name="wait for dependencies"),
            ),
            migrations.AddField(
                model_name="job",
                name="expires_at",
                field=models.DateTimeField(
                    blank=True, help_text="No attempt starts after this time.", null=True, verbose_name="expires at"
                ),
            ),
            migrations.AddField(
                model_name="job",
                name="initial_metadata",
                field=models.JSONField(blank=True, null=True, verbose_name="initial metadata"),
            ),
            migrations.AddField(
                model_name="job",
                name="is_watched",
                field=models.BooleanField(blank=True, null=True, verbose_name="watched by a dependent job"),
            ),
            migrations.AddField(
                model_name="job",
                name="max_refunds",
                field=models.SmallIntegerField(blank=True, null=True, verbose_name="max refunds"),
            ),
            migrations.AddField(
                model_name="job",
                name="metadata",
                field=models.JSONField(blank=True, null=True, verbose_name="metadata"),
            ),
            migrations.AddField(
                model_name="job",
                name="on_dependency_failure",
                field=models.CharField(blank=True, max_length=16, null=True, verbose_name="if a dependency fails"),
            ),
            migrations.AddField(
                model_name="job",
                name="progress",
                field=models.JSONField(blank=True, null=True, verbose_name="progress"),
            ),
            migrations.AddField(
                model_name="job",
                name="return_types",
                field=models.JSONField(blank=True, null=True, verbose_name="return types"),
            ),
            migrations.AddField(
                model_name="job",
                name="timeout",
                field=models.FloatField(blank=True, null=True, verbose_name="timeout in seconds"),
            ),
            migrations.AddField(
                model_name="jobattempt",
                name="log",
                field=models.TextField(blank=True, null=True, verbose_name="log"),
            ),
        ),
    ]
