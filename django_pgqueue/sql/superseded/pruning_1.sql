-- Return those of *ids* on which a job depends whose status is not in *ignored*. As a volatile function, this has its
-- own snapshot, so it also sees a dependent that was committed just before the caller locked these jobs.
CREATE OR REPLACE FUNCTION pgqueue_jobs_with_dependents(ids bigint[], ignored text[]) RETURNS bigint[] LANGUAGE plpgsql
SET enable_seqscan = off
AS $$
BEGIN
    RETURN ARRAY(
        SELECT needed.id
          FROM unnest(ids) AS needed(id)
         CROSS JOIN LATERAL (
                SELECT FROM django_pgqueue_jobdependency
                 WHERE depends_on_id = needed.id
                   AND (SELECT status FROM django_pgqueue_job WHERE id = job_id) <> ALL(ignored)
                 LIMIT 1
             ) AS dependent
    );
END $$;
