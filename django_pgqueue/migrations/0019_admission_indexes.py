from django.db import models
from django.db.models.functions import Coalesce

from ._operations import AddIndexBeside, QueueMigration, RunPostgreSQL

# Only an optimization: admission also skips unmarked jobs that are not due, but has to read them.
MARK_SCHEDULED_SQL = """
DO $$
DECLARE
    ids bigint[];
BEGIN
    FOR ids IN
        SELECT array_agg(id)
          FROM (
            SELECT id, row_number() OVER () / 1000 AS batch
              FROM django_pgqueue_job
             WHERE lane IS NOT NULL AND status = 'blocked' AND available_at > now()
          ) AS scheduled
         GROUP BY batch
    LOOP
        UPDATE django_pgqueue_job
           SET lane_state = 'scheduled'
         WHERE id = ANY(ARRAY(SELECT id FROM django_pgqueue_job WHERE id = ANY(ids) FOR NO KEY UPDATE SKIP LOCKED))
           AND status COLLATE "C" = 'blocked';
        COMMIT;
    END LOOP;
END $$
"""


class Migration(QueueMigration):
    atomic = False

    dependencies = [
        ("django_pgqueue", "0018_admission_columns"),
    ]

    operations = [
        RunPostgreSQL([MARK_SCHEDULED_SQL], RunPostgreSQL.noop),
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                Coalesce("lane", models.Value("")),
                models.F("queue_name"),
                models.F("priority") * -1,
                Coalesce("lane_place", "id"),
                condition=models.Q(("lane_state__isnull", True), ("status", "blocked")),
                name="pgqueue_job_line",
            ),
        ),
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                models.F("lane_state"),
                Coalesce("lane", models.Value("")),
                models.F("available_at"),
                condition=models.Q(("lane_state__isnull", False), ("status", "blocked")),
                name="pgqueue_job_off_line",
            ),
        ),
        AddIndexBeside(
            model_name="job",
            index=models.Index(
                fields=["queue_name", "priority", "available_at", "id"],
                condition=models.Q(
                    ("admission", "express"), ("finished_at__isnull", True), ("lease_until__isnull", True)
                ),
                name="pgqueue_job_express",
            ),
        ),
        AddIndexBeside(
            model_name="lanecall",
            index=models.Index(
                fields=["job_id"],
                condition=models.Q(("is_start", True), ("claim_version__isnull", False), _connector="OR"),
                name="pgqueue_lanecall_job",
            ),
        ),
    ]
