-- Enqueue a job's handler when the job becomes a dead letter. See core/dead_letter_handlers.py.
--
-- This is a trigger so that it also covers earlier releases, and workers that don't know the task.
CREATE OR REPLACE FUNCTION pgqueue_job_failed() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
DECLARE
    jobs int := TG_RELID::int;
    job django_pgqueue_job;
    columns jsonb;
BEGIN
    -- A restore is no failure, and a handler's job never has a handler, so nothing can loop.
    IF OLD.status <> 'running' OR NEW.dead_letter IS NOT NULL THEN
        RETURN NULL;
    END IF;
    columns := jsonb_build_object(
        'task_path', NEW.on_dead_letter -> 'task_path', 'queue_name', NEW.on_dead_letter -> 'queue_name',
        'priority', NEW.on_dead_letter -> 'priority', 'max_attempts', NEW.on_dead_letter -> 'max_attempts',
        'backend', NEW.backend, 'args', NEW.args, 'kwargs', NEW.kwargs, 'arg_types', NEW.arg_types,
        -- As for run_again(). A handler must not take the task's saved position for its own.
        'metadata', NULLIF(COALESCE(NEW.initial_metadata, NEW.metadata), '{}'), 'result_secret', NEW.result_secret,
        'status', 'pending', 'attempts', 0, 'claim_version', 0, 'snoozes', 0,
        'created_at', clock_timestamp(), 'available_at', clock_timestamp(),
        'history', jsonb_build_array(jsonb_build_object(
            'at', clock_timestamp(), 'action', 'dead_letter', 'details', jsonb_build_object('job', NEW.id)
        )),
        -- The statement that fails a job also records its attempt, and an AFTER trigger sees that.
        'dead_letter', jsonb_build_object(
            'job_id', NEW.id, 'task_path', NEW.task_path, 'metadata', COALESCE(NEW.metadata, '{}')
        ) || COALESCE((
            SELECT jsonb_build_object('error_class', error_class, 'message', message)
              FROM django_pgqueue_jobattempt
             WHERE job_id = NEW.id AND claim_version = OLD.claim_version
        ), '{}')
    );
    BEGIN
        job := jsonb_populate_record(job, columns);
        job.id := nextval(pg_get_serial_sequence('django_pgqueue_job', 'id'));
        INSERT INTO django_pgqueue_job SELECT job.*;
        -- As in db/notifications.py.
        IF NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(job.queue_name) & 63)
                AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
            PERFORM pg_notify('django_pgqueue', job.queue_name);
        END IF;
    EXCEPTION WHEN OTHERS THEN
        -- The job must fail anyway. No job has this key, so workers retry the call and log its error until it works.
        RAISE WARNING 'The handler of job % could not be enqueued: %', NEW.id, SQLERRM;
        INSERT INTO django_pgqueue_deferredcall (job_id, task_path, job_key, columns)
        VALUES (
            nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')), NEW.task_path,
            'dead letter ' || gen_random_uuid(), columns
        );
        UPDATE django_pgqueue_job
           SET history = COALESCE(history, '[]') || jsonb_build_object('at', clock_timestamp(), 'action', 'handler_refused')
         WHERE id = NEW.id;
    END;
    RETURN NULL;
END $$;

-- Claims and heartbeats don't write finished_at, so they don't even evaluate the condition.
CREATE OR REPLACE TRIGGER pgqueue_job_failed AFTER UPDATE OF finished_at ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.on_dead_letter IS NOT NULL AND NEW.status = 'failed') EXECUTE FUNCTION pgqueue_job_failed();

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_job_failed() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_job_failed() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
