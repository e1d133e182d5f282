from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0003_import_summary_id"),
    ]

    operations = [
        migrations.AddField(
            model_name="import",
            name="submission_key",
            field=models.UUIDField(editable=False, null=True, unique=True),
        ),
        migrations.AddField(
            model_name="order",
            name="receipt_sent_at",
            field=models.DateTimeField(editable=False, null=True),
        ),
        migrations.AddField(
            model_name="order",
            name="submission_key",
            field=models.UUIDField(editable=False, null=True, unique=True),
        ),
    ]
