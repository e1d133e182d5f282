-- Enqueue a job's handler when the job becomes a dead letter, and stop it if the job is requeued first. See
-- core/dead_letter_handlers.py.
--
-- This is a trigger so that it covers every statement that does either, also in a worker that doesn't know the task.
CREATE OR REPLACE FUNCTION pgqueue_dead_letter() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
DECLARE
    jobs int := TG_RELID::int;
    handler django_pgqueue_job;
    columns jsonb;
BEGIN
    IF OLD.status = 'failed' AND NEW.finished_at IS NULL THEN
        DELETE FROM django_pgqueue_deferredcall
         WHERE task_path = OLD.task_path AND job_key = format('dead letter %s:%s', OLD.id, OLD.claim_version);
        -- An action never waits for a row. A handler that is locked or claimed checks for a requeue before it starts.
        SELECT * INTO handler
          FROM django_pgqueue_job
         WHERE id = OLD.handler_job_id AND dead_letter -> 'job_id' = to_jsonb(OLD.id)
           FOR NO KEY UPDATE SKIP LOCKED;
        -- That check needs this mark once the job has been deleted.
        UPDATE django_pgqueue_job SET dead_letter = dead_letter || '{"was_requeued": true}' WHERE id = handler.id;
        IF handler.status IN ('pending', 'blocked', 'held') AND handler.started_at IS NULL THEN
            UPDATE django_pgqueue_job
               SET status = 'cancelled',
                   cancel_reason = 'task',
                   finished_at = clock_timestamp(),
                   last_error = format('Job %s was requeued before this handler started.', OLD.id)
             WHERE id = handler.id;
        END IF;
        RETURN NULL;
    END IF;

    -- A restore is no failure, and a handler's job never has a handler, so nothing can loop.
    IF OLD.status <> 'running' OR NEW.dead_letter IS NOT NULL THEN
        RETURN NULL;
    END IF;
    columns := jsonb_build_object(
        'id', nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')),
        'task_path', NEW.on_dead_letter -> 'task_path', 'queue_name', NEW.on_dead_letter -> 'queue_name',
        'priority', NEW.on_dead_letter -> 'priority', 'max_attempts', NEW.on_dead_letter -> 'max_attempts',
        'backend', NEW.backend, 'args', NEW.args, 'kwargs', NEW.kwargs, 'arg_types', NEW.arg_types,
        -- As for run_again(). A handler must not take the task's saved position for its own.
        'metadata', NULLIF(COALESCE(NEW.initial_metadata, NEW.metadata), '{}'), 'result_secret', NEW.result_secret,
        'status', 'pending', 'attempts', 0, 'claim_version', 0, 'snoozes', 0,
        'created_at', clock_timestamp(), 'available_at', clock_timestamp(),
        'dead_letter', jsonb_build_object(
            'job_id', NEW.id, 'claim_version', NEW.claim_version, 'task_path', NEW.task_path,
            'metadata', COALESCE(NEW.metadata, '{}')
        ) || COALESCE((
            -- The statement that fails a job also records its attempt, and an AFTER trigger sees that.
            SELECT jsonb_build_object('error_class', error_class, 'message', message)
              FROM django_pgqueue_jobattempt
             WHERE job_id = NEW.id AND claim_version = OLD.claim_version
        ), '{}')
    );
    UPDATE django_pgqueue_job SET handler_job_id = (columns ->> 'id')::bigint WHERE id = NEW.id;
    BEGIN
        handler := jsonb_populate_record(handler, columns);
        INSERT INTO django_pgqueue_job SELECT handler.*;
        -- As in db/notifications.py.
        IF NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(handler.queue_name) & 63)
                AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
            PERFORM pg_notify('django_pgqueue', handler.queue_name);
        END IF;
    EXCEPTION WHEN OTHERS THEN
        -- The job must fail anyway. No job has this key, so workers retry the call and log its error until it works.
        INSERT INTO django_pgqueue_deferredcall (job_id, task_path, job_key, columns)
        VALUES (
            (columns ->> 'id')::bigint, NEW.task_path, format('dead letter %s:%s', NEW.id, NEW.claim_version), columns
        );
    END;
    RETURN NULL;
END $$;

-- Claims and heartbeats don't write finished_at, so they don't even evaluate the condition.
CREATE OR REPLACE TRIGGER pgqueue_dead_letter AFTER UPDATE OF finished_at ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.on_dead_letter IS NOT NULL AND 'failed' IN (OLD.status, NEW.status)) EXECUTE FUNCTION pgqueue_dead_letter();

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_dead_letter() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_dead_letter() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
