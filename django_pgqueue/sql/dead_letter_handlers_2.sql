-- Enqueue a job's handler when the job becomes a dead letter, and stop it if the job is requeued first. See
-- core/dead_letter_handlers.py.
--
-- These are triggers so that they cover every statement that does either, also in a worker that doesn't know the task.

-- Enqueue the handler of a job that has failed.
CREATE OR REPLACE FUNCTION pgqueue_dead_letter() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
DECLARE
    jobs int := TG_RELID::int;
    handler_id bigint;
    handler django_pgqueue_job;
    columns jsonb;
BEGIN
    -- A restore is no failure, and a handler's job never has a handler, so nothing can loop.
    IF OLD.status <> 'running' OR NEW.dead_letter IS NOT NULL THEN
        RETURN NULL;
    END IF;
    handler_id := nextval(pg_get_serial_sequence('django_pgqueue_job', 'id'));
    -- The arguments may be large. They aren't among these, so that they are copied without being decompressed.
    columns := jsonb_build_object(
        'task_path', NEW.on_dead_letter -> 'task_path', 'queue_name', NEW.on_dead_letter -> 'queue_name',
        'priority', NEW.on_dead_letter -> 'priority', 'max_attempts', NEW.on_dead_letter -> 'max_attempts',
        'backend', NEW.backend, 'result_secret', NEW.result_secret,
        -- As for run_again(). A handler must not take the task's saved position for its own.
        'metadata', NULLIF(COALESCE(NEW.initial_metadata, NEW.metadata), '{}'),
        -- The arguments may quote secrets that an edit has replaced. As INHERITED_SQL in db/controls/actions.py.
        'history', (
            SELECT jsonb_agg(jsonb_build_object('action', 'inherit', 'details', entry -> 'details'))
              FROM jsonb_path_query(NEW.history, '$[*]') AS entry
             WHERE entry #> '{details,args}' IS NOT NULL OR NEW.history -> 199 IS NOT NULL
        ),
        'status', 'pending', 'attempts', 0, 'claim_version', 0,
        'created_at', clock_timestamp(), 'available_at', clock_timestamp(),
        'dead_letter', jsonb_build_object(
            'job_id', NEW.id, 'claim_version', NEW.claim_version, 'task_path', NEW.task_path,
            'queue_name', NEW.queue_name, 'job_key', NEW.job_key, 'lane', NEW.lane,
            'metadata', COALESCE(NEW.metadata, '{}')
        ) || COALESCE((
            -- The statement that fails a job also records its attempt, and an AFTER trigger sees that.
            SELECT jsonb_build_object('error_class', error_class, 'message', message)
              FROM django_pgqueue_jobattempt
             WHERE job_id = NEW.id AND claim_version = OLD.claim_version
        ), '{}')
    );
    UPDATE django_pgqueue_job SET handler_job_id = handler_id WHERE id = NEW.id;
    BEGIN
        handler := jsonb_populate_record(handler, columns);
        INSERT INTO django_pgqueue_job (
            id, args, kwargs, arg_types,
            task_path, queue_name, priority, max_attempts, backend,
            result_secret, metadata, history, status, attempts,
            claim_version, created_at, available_at, dead_letter
        ) VALUES (
            handler_id, NEW.args, NEW.kwargs, NEW.arg_types,
            handler.task_path, handler.queue_name, handler.priority, handler.max_attempts, handler.backend,
            handler.result_secret, handler.metadata, handler.history, handler.status, handler.attempts,
            handler.claim_version, handler.created_at, handler.available_at, handler.dead_letter
        );
        -- As in db/notifications.py.
        IF NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(handler.queue_name) & 63)
                AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
            PERFORM pg_notify('django_pgqueue', handler.queue_name);
        END IF;
    EXCEPTION WHEN OTHERS THEN
        -- The job must fail anyway. No job has this key, so workers retry the call and log its error until it works.
        INSERT INTO django_pgqueue_deferredcall (job_id, task_path, job_key, columns)
        VALUES (
            handler_id, NEW.task_path, format('dead letter %s:%s', NEW.id, NEW.claim_version),
            columns || jsonb_build_object('args', NEW.args, 'kwargs', NEW.kwargs, 'arg_types', NEW.arg_types)
        );
    END;
    RETURN NULL;
END $$;

-- Stop the handler of a dead letter that is requeued. START_SQL in db/dead_letter_handlers.py has the whole rule, and
-- decides before each attempt. This cancels at once a waiting handler that is certain to be stopped there.
CREATE OR REPLACE FUNCTION pgqueue_dead_letter_requeued() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
BEGIN
    IF OLD.status <> 'failed' OR NEW.finished_at IS NOT NULL THEN
        RETURN NULL;
    END IF;
    DELETE FROM django_pgqueue_deferredcall
     WHERE task_path = OLD.task_path AND job_key = format('dead letter %s:%s', OLD.id, OLD.claim_version);
    -- An atomic handler that requeues its own dead letter needs no mark: this transaction ends it, or is rolled back.
    -- The lock would block once(), which updates the handler's row on another connection.
    IF current_setting('django_pgqueue.atomic_job', true) = OLD.handler_job_id::text THEN
        RETURN NULL;
    END IF;
    -- An action never waits for a row.
    PERFORM
       FROM django_pgqueue_job
      WHERE id = OLD.handler_job_id AND dead_letter -> 'job_id' = to_jsonb(OLD.id)
        FOR NO KEY UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    -- START_SQL needs this mark once the job has been deleted.
    UPDATE django_pgqueue_job SET dead_letter = dead_letter || '{"was_requeued": true}' WHERE id = OLD.handler_job_id;
    UPDATE django_pgqueue_job
       SET status = 'cancelled',
           cancel_reason = 'task',
           finished_at = clock_timestamp(),
           last_error = format('Job %s was requeued before this handler had done anything.', OLD.id)
     WHERE id = OLD.handler_job_id
       AND status COLLATE "C" IN ('pending', 'blocked', 'held')
       AND clean_claim_at IS NOT DISTINCT FROM claimed_at
       AND effect_ids IS NULL;
    RETURN NULL;
END $$;

-- Claims and heartbeats don't write finished_at, so they don't even evaluate the conditions. These are short because
-- PostgreSQL parses them for every statement that does.
CREATE OR REPLACE TRIGGER pgqueue_dead_letter AFTER UPDATE OF finished_at ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.on_dead_letter IS NOT NULL AND NEW.status = 'failed') EXECUTE FUNCTION pgqueue_dead_letter();

CREATE OR REPLACE TRIGGER pgqueue_dead_letter_requeued AFTER UPDATE OF finished_at ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.handler_job_id IS NOT NULL) EXECUTE FUNCTION pgqueue_dead_letter_requeued();

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_dead_letter(), pgqueue_dead_letter_requeued() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_dead_letter() SET search_path = %1$s, pg_temp;
         ALTER FUNCTION pgqueue_dead_letter_requeued() SET search_path = %1$s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
