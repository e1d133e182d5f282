-- Return those of the jobs *ids* that must not expire yet, because an effect that lists them needs an answer.
--
-- An enqueue cancels an expired job that holds its key, and a role that only enqueues may not read the effects. Like
-- pgqueue_job_ids(), the function checks the caller's privilege itself.
CREATE OR REPLACE FUNCTION pgqueue_unanswered_jobs(ids bigint[]) RETURNS bigint[]
LANGUAGE plpgsql SECURITY DEFINER SET enable_seqscan = off SET jit = off AS $$
DECLARE
    caller name := COALESCE(NULLIF(current_setting('role'), 'none'), session_user);
BEGIN
    IF NOT has_any_column_privilege(caller, 'django_pgqueue_job', 'SELECT') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied for table django_pgqueue_job';
    END IF;
    RETURN ARRAY(
        SELECT unnest(ids)
        INTERSECT
        SELECT job::bigint
          FROM django_pgqueue_effect CROSS JOIN jsonb_array_elements_text(held_jobs) AS held(job)
         WHERE status <> 'happened' AND held_jobs <> '[]'
    );
END $$;

-- It has its owner's privileges, so it must not use the caller's search_path.
DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_unanswered_jobs(bigint[]) SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
