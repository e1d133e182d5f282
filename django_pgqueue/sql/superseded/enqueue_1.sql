-- Enqueue a job from SQL, with the caller's privileges. See docs/howto/sql.md.
--
-- This does what db/enqueue.py does for if_exists="keep". Python doesn't call it, because a new session would first have
-- to compile it.
CREATE OR REPLACE FUNCTION pgqueue_enqueue(
    task_path text, args jsonb DEFAULT '[]', kwargs jsonb DEFAULT '{}', queue_name text DEFAULT 'default',
    priority int DEFAULT 0, run_after timestamptz DEFAULT NULL, job_key text DEFAULT NULL, max_attempts int DEFAULT 5,
    backend text DEFAULT 'default'
) RETURNS bigint LANGUAGE plpgsql AS $$
#variable_conflict use_column
DECLARE
    jobs int := 'django_pgqueue_job'::regclass::oid::int;
    job record;
    problem text := CASE
        WHEN (length(task_path) <= 512 AND task_path ~ '^.+[.:].+$') IS NOT TRUE
            THEN 'task_path must be the dotted path of a task, such as shop.tasks.send_receipt, of at most 512 characters'
        WHEN jsonb_typeof(args) IS DISTINCT FROM 'array' THEN 'args must be a JSON array'
        WHEN jsonb_typeof(kwargs) IS DISTINCT FROM 'object' THEN 'kwargs must be a JSON object'
        WHEN octet_length(args::text) + octet_length(kwargs::text) > 1048576
            THEN 'args and kwargs may take at most 1,048,576 bytes'
        WHEN args @? 'strict $.**{102}' OR kwargs @? 'strict $.**{102}'
            THEN 'the values in args and kwargs may be nested at most 100 levels deep'
        WHEN (length(queue_name) BETWEEN 1 AND 128 AND queue_name <> '*') IS NOT TRUE
            THEN 'queue_name must be a name of 1 to 128 characters'
        WHEN (priority BETWEEN -100 AND 100) IS NOT TRUE THEN 'priority must be from -100 to 100'
        WHEN run_after > '9999-12-30 00:00+00' THEN 'run_after must be no later than 9999-12-30'
        WHEN length(job_key) NOT BETWEEN 1 AND 255 THEN 'job_key must be NULL or have 1 to 255 characters'
        WHEN (max_attempts BETWEEN 1 AND 2147483646) IS NOT TRUE THEN 'max_attempts must be from 1 to 2,147,483,646'
        WHEN (length(backend) BETWEEN 1 AND 128) IS NOT TRUE THEN 'backend must be an alias of 1 to 128 characters'
    END;
BEGIN
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = format('pgqueue_enqueue(): %s.', problem);
    END IF;
    LOOP
        INSERT INTO django_pgqueue_job (
            backend, queue_name, task_path, args, kwargs, priority, max_attempts, job_key, status, attempts,
            claim_version, available_at, created_at
        )
        VALUES (
            backend, queue_name, task_path, args, kwargs, priority, max_attempts, job_key, 'pending', 0,
            0, GREATEST(run_after, clock_timestamp()), clock_timestamp()
        )
        ON CONFLICT (task_path, job_key) WHERE job_key IS NOT NULL AND status IN ('pending', 'blocked', 'held', 'running')
        DO NOTHING
        RETURNING id, queue_name, available_at INTO job;
        EXIT WHEN FOUND;

        SELECT id, queue_name, available_at, expires_at <= clock_timestamp() AS is_overdue
          INTO job
          FROM django_pgqueue_job
         WHERE task_path = pgqueue_enqueue.task_path AND job_key = pgqueue_enqueue.job_key
           AND status IN ('pending', 'blocked', 'held', 'running');
        CONTINUE WHEN NOT FOUND;
        -- A job that will never start must not absorb this call. As in db/expiry.py.
        IF job.is_overdue THEN
            UPDATE django_pgqueue_job
               SET status = 'cancelled', cancel_reason = 'expired', finished_at = clock_timestamp(),
                   last_error = 'The job expired before its next attempt could start.'
             WHERE id = job.id AND status IN ('pending', 'blocked', 'held') AND expires_at <= clock_timestamp()
               AND NOT EXISTS (
                    SELECT FROM django_pgqueue_effect
                     WHERE status <> 'happened' AND held_jobs <> '[]' AND held_jobs @> to_jsonb(job.id)
                   );
            CONTINUE WHEN FOUND OR EXISTS (SELECT FROM django_pgqueue_job WHERE id = job.id AND finished_at IS NOT NULL);
        END IF;
        -- Keep the job from starting before the caller's data is committed.
        PERFORM FROM django_pgqueue_job
          WHERE id = job.id AND status IN ('pending', 'blocked') AND available_at > clock_timestamp() - interval '5 s'
            FOR SHARE SKIP LOCKED;
        EXIT;
    END LOOP;
    -- As in db/notifications.py.
    IF job.available_at < clock_timestamp() + interval '4500 s' AND NOT (
        pg_try_advisory_xact_lock_shared(jobs, hashtext(job.queue_name) & 63) AND pg_try_advisory_xact_lock_shared(jobs, 64)
    ) THEN
        PERFORM pg_notify('django_pgqueue', job.queue_name);
    END IF;
    RETURN job.id;
END $$;

-- A caller that qualifies the function's name may not have its schema on the search path.
DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_enqueue(text, jsonb, jsonb, text, int, timestamptz, text, int, text)
           SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
