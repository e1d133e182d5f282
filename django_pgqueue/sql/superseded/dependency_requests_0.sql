-- Have a worker read the table of dependency checks. *queue* selects the sleeping workers to notify.
CREATE OR REPLACE FUNCTION pgqueue_request_dependency_checks(queue text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    jobs int := 'django_pgqueue_job'::regclass::oid::int;
BEGIN
    PERFORM pgqueue_request_check('dependencies', clock_timestamp());
    -- As in db/notifications.py.
    IF queue IS NOT NULL AND NOT (
        pg_try_advisory_xact_lock_shared(jobs, hashtext(queue) & 63) AND pg_try_advisory_xact_lock_shared(jobs, 64)
    ) THEN
        PERFORM pg_notify('django_pgqueue', queue);
    END IF;
END $$;
