from django.db import migrations, models

from ._operations import RunPostgreSQL

# Until now the counters began at midnight. Starting the totals there keeps them from jumping.
START_SQL = """
INSERT INTO django_pgqueue_totals (id, until, tasks)
SELECT 1, date_trunc('day', now(), 'UTC'), '[]' WHERE EXISTS (SELECT FROM django_pgqueue_figures)
"""

# Roles that use the figures today need the same privileges on the totals.
GRANT_SQL = """
DO $$
DECLARE
    given record;
BEGIN
    FOR given IN
        SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
          FROM pg_class, aclexplode(COALESCE(relacl, acldefault('r', relowner)))
         WHERE oid = 'django_pgqueue_figures'::regclass
    LOOP
        EXECUTE format('GRANT %s ON django_pgqueue_totals TO %s', given.privilege_type, given.role);
    END LOOP;
END $$
"""


class Migration(migrations.Migration):
    dependencies = [
        ("django_pgqueue", "0015_worker_max_connections"),
    ]

    operations = [
        migrations.CreateModel(
            name="Totals",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="id")),
                ("until", models.DateTimeField(verbose_name="until")),
                ("tasks", models.JSONField(verbose_name="tasks")),
            ],
            options={
                "verbose_name": "totals",
                "verbose_name_plural": "totals",
                "db_table": "django_pgqueue_totals",
                "default_permissions": ("view",),
            },
        ),
        RunPostgreSQL([START_SQL, GRANT_SQL], RunPostgreSQL.noop),
    ]
