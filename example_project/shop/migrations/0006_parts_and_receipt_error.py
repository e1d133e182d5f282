import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0005_import_imported_count"),
    ]

    operations = [
        migrations.AddField(
            model_name="import",
            name="is_complete",
            field=models.BooleanField(default=False, help_text="Whether the summary found all parts imported."),
        ),
        migrations.RunSQL("UPDATE shop_import SET is_complete = true WHERE summary <> ''", migrations.RunSQL.noop),
        migrations.AddField(
            model_name="order",
            name="receipt_error",
            field=models.CharField(
                blank=True,
                editable=False,
                help_text="Set when the last attempt fails, until one succeeds.",
                max_length=255,
            ),
        ),
        migrations.AlterField(
            model_name="import",
            name="summary",
            field=models.CharField(blank=True, help_text="Empty until all parts have ended.", max_length=100),
        ),
        migrations.CreateModel(
            name="ImportedPart",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("number", models.PositiveIntegerField()),
                ("order_count", models.PositiveIntegerField()),
                ("total", models.DecimalField(decimal_places=2, max_digits=12)),
                (
                    "source",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE, related_name="imported_parts", to="shop.import"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("source", "number"), name="shop_part_is_imported_once")
                ],
            },
        ),
    ]
