from django_pgqueue.migrations._operations import QueueMigration, RunPostgreSQL

# The statement of `sources.mark_started`. A function keeps its plan when the session is reset.
START_SQL = """
CREATE OR REPLACE FUNCTION pgqueue_celery_start(job_id bigint, fence text, added jsonb, is_last bool, keys text[])
RETURNS bool LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
    UPDATE django_pgqueue_job
       SET metadata = COALESCE(metadata, '{}') || added,
           max_attempts = CASE WHEN is_last THEN attempts ELSE max_attempts END,
           max_refunds = CASE WHEN is_last THEN 0 ELSE max_refunds END
     WHERE id = job_id
       AND fence IN (
           id::text || ':' || claim_version || ':' || status || ':'
           || hashtextextended(claimed_by || ' ' || EXTRACT(EPOCH FROM claimed_at)::text, 0),
           id::text || ':' || claim_version || ':' || status
       )
       AND NOT EXISTS (SELECT FROM django_pgqueue_celery_revocation WHERE value = ANY(keys));
    RETURN FOUND;
END $$
"""


class Migration(QueueMigration):
    dependencies = [("django_pgqueue_celery", "0001_initial")]

    operations = [RunPostgreSQL([START_SQL], ["DROP FUNCTION IF EXISTS pgqueue_celery_start"])]
