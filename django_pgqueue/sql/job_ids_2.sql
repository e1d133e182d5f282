-- Return new job ids, for callers that have no privilege on the sequence.
--
-- INSERT on the table is enough to enqueue, also for roles that are created later. So the function checks that
-- privilege itself instead of needing a GRANT. Inside it, current_user is its owner.
CREATE OR REPLACE FUNCTION pgqueue_job_ids(count int) RETURNS SETOF bigint
LANGUAGE plpgsql SECURITY DEFINER AS $$
DECLARE
    caller name := COALESCE(NULLIF(current_setting('role'), 'none'), session_user);
BEGIN
    IF NOT has_any_column_privilege(caller, 'django_pgqueue_job', 'INSERT') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied for table django_pgqueue_job';
    END IF;
    RETURN QUERY SELECT nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')) FROM generate_series(1, count);
END $$;

-- It has its owner's privileges, so it must not use the caller's search_path.
DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_job_ids(int) SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
