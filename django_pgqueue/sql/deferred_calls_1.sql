-- Enqueue the last call that was deferred while a job held its job key. See db/deferred_calls.py.

-- Replace the deferred calls of a free key with one job. *new_id* is an unused id.
-- Superseded: the current definition is in deferred_calls_2.sql.
CREATE OR REPLACE FUNCTION pgqueue_enqueue_deferred(task text, key text, new_id bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    last record;
    job django_pgqueue_job;
    jobs int := 'django_pgqueue_job'::regclass::oid::int;
BEGIN
    WITH taken AS (DELETE FROM django_pgqueue_deferredcall WHERE task_path = task AND job_key = key RETURNING *)
    SELECT *, min(created_at) OVER () AS first_at INTO last FROM taken ORDER BY id DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN;
    END IF;

    job := jsonb_populate_record(job, last.columns);
    -- The reserved id gives the job the call's place in an order, unless loaddata has set the sequence back since.
    job.id := CASE WHEN last.job_id < new_id AND NOT EXISTS (SELECT FROM django_pgqueue_job WHERE id = last.job_id)
                   THEN last.job_id ELSE new_id END;
    job.created_at := last.first_at;
    job.available_at := GREATEST(
        clock_timestamp(), LEAST(job.available_at, last.first_at + make_interval(secs => last.max_delay))
    );
    job.snoozes := 0;
    INSERT INTO django_pgqueue_job SELECT job.*;

    -- As in db/notifications.py.
    IF NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(job.queue_name) & 63)
            AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
        PERFORM pg_notify('django_pgqueue', job.queue_name);
    END IF;
END $$;

-- Enqueue the deferred call, if there is one, when a job frees its key.
CREATE OR REPLACE FUNCTION pgqueue_key_freed() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
DECLARE
    call_id bigint;
BEGIN
    IF OLD.finished_at IS NOT NULL OR (TG_OP = 'UPDATE' AND NEW.finished_at IS NULL) THEN
        RETURN NULL;
    END IF;
    SELECT id INTO call_id
      FROM django_pgqueue_deferredcall
     WHERE task_path = OLD.task_path AND job_key = OLD.job_key
     LIMIT 1;
    IF FOUND THEN
        BEGIN
            PERFORM pgqueue_enqueue_deferred(
                OLD.task_path, OLD.job_key, nextval(pg_get_serial_sequence('django_pgqueue_job', 'id'))
            );
        EXCEPTION WHEN OTHERS THEN  -- the job must end anyway; a worker tries again and logs the error
            PERFORM pgqueue_request_check('deferred:' || call_id, clock_timestamp());
        END;
    END IF;
    RETURN NULL;
END $$;

-- The job may end before the call is committed, so a worker checks each call once.
CREATE OR REPLACE FUNCTION pgqueue_call_deferred() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
BEGIN
    PERFORM pgqueue_request_check('deferred:' || NEW.id, clock_timestamp());
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER pgqueue_key_freed AFTER UPDATE OF finished_at OR DELETE ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.job_key IS NOT NULL) EXECUTE FUNCTION pgqueue_key_freed();

CREATE OR REPLACE TRIGGER pgqueue_call_deferred AFTER INSERT ON django_pgqueue_deferredcall FOR EACH ROW
    EXECUTE FUNCTION pgqueue_call_deferred();

-- As in lanes_2.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_key_freed(), pgqueue_call_deferred() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_key_freed() SET search_path = %1$s, pg_temp;
         ALTER FUNCTION pgqueue_call_deferred() SET search_path = %1$s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
