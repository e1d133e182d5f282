-- Return those of *ids* on which a live job or a dead letter depends. As a volatile function, this has its own snapshot,
-- so it also sees a dependent that was committed just before the caller locked these jobs.
CREATE OR REPLACE FUNCTION pgqueue_needed_jobs(ids bigint[]) RETURNS bigint[] LANGUAGE plpgsql
SET enable_seqscan = off
AS $$
BEGIN
    RETURN ARRAY(
        SELECT needed.id
          FROM unnest(ids) AS needed(id)
         CROSS JOIN LATERAL (
                SELECT FROM django_pgqueue_jobdependency
                 WHERE depends_on_id = needed.id
                   AND (SELECT status FROM django_pgqueue_job WHERE id = job_id) NOT IN ('done', 'cancelled')
                 LIMIT 1
             ) AS dependent
    );
END $$;
