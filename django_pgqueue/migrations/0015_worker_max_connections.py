from django.db import migrations, models

from ._operations import WithShortLock


class Migration(migrations.Migration):
    dependencies = [
        ("django_pgqueue", "0014_list_indexes"),
    ]

    operations = [
        WithShortLock(
            ["worker"],
            migrations.AddField(
                model_name="worker",
                name="max_connections",
                field=models.IntegerField(blank=True, null=True, verbose_name="max connections"),
            ),
        ),
    ]
