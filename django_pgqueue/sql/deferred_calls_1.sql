-- Enqueue the last call that was deferred while a job held its job key. See db/deferred_calls.py.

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

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_key_freed(), pgqueue_call_deferred() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_key_freed() SET search_path = %1$s, pg_temp;
         ALTER FUNCTION pgqueue_call_deferred() SET search_path = %1$s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
