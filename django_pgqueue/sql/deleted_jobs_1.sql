-- Update the dependencies of deleted jobs, in place of foreign keys. Its trigger is in dependencies_1.sql.
CREATE OR REPLACE FUNCTION pgqueue_jobs_deleted() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
BEGIN
    DELETE FROM django_pgqueue_jobdependency
     WHERE job_id = ANY(ARRAY(SELECT id FROM deleted WHERE on_dependency_failure IS NOT NULL));
    UPDATE django_pgqueue_jobdependency
       SET had_succeeded = true
     WHERE depends_on_id = ANY(ARRAY(SELECT id FROM deleted WHERE status = 'done'));
    -- With stale statistics, the next statement may read a whole index even if it has no job to look for.
    IF NOT EXISTS (SELECT FROM deleted WHERE finished_at IS NULL) THEN
        RETURN NULL;
    END IF;
    INSERT INTO django_pgqueue_dependencycheck (kind, job_id)
    SELECT DISTINCT 'dependents', depends_on_id
      FROM django_pgqueue_jobdependency
     WHERE depends_on_id = ANY(ARRAY(SELECT id FROM deleted WHERE finished_at IS NULL));
    IF FOUND THEN
        PERFORM pgqueue_request_dependency_checks(NULL);
    END IF;
    RETURN NULL;
END $$;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_jobs_deleted() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
