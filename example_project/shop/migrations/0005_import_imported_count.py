from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0004_submission_keys_and_receipt_time"),
    ]

    operations = [
        migrations.AddField(
            model_name="import",
            name="imported_count",
            field=models.PositiveIntegerField(blank=True, help_text="Set together with the summary.", null=True),
        ),
    ]
