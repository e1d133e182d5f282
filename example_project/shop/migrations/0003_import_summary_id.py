from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0002_import"),
    ]

    operations = [
        migrations.AddField(
            model_name="import",
            name="summary_id",
            field=models.CharField(blank=True, help_text="The id of the job that summarizes the parts.", max_length=64),
        ),
    ]
