-- Keep a job blocked until its dependencies have finished, and request checks of them. See db/dependencies/.
--
-- These are triggers so that they also cover earlier releases, restores and handwritten SQL.

CREATE OR REPLACE FUNCTION pgqueue_dependencies_added() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
BEGIN
    INSERT INTO django_pgqueue_dependencycheck (kind, job_id) SELECT DISTINCT 'job', job_id FROM added ORDER BY job_id;
    IF FOUND THEN
        PERFORM pgqueue_request_dependency_checks(NULL);  -- the enqueue notifies
    END IF;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION pgqueue_dependency_changed() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off
AS $$
BEGIN
    IF NEW.finished_at IS NOT NULL THEN
        IF OLD.finished_at IS NULL AND NEW.is_watched THEN
            INSERT INTO django_pgqueue_dependencycheck (kind, job_id) VALUES ('dependents', NEW.id);
            PERFORM pgqueue_request_dependency_checks(NEW.queue_name);
        END IF;
    ELSIF NEW.dependency_wait IS NULL OR NEW.status NOT IN ('pending', 'blocked') THEN
        NULL;
    ELSIF OLD.status = 'blocked' AND NEW.status = 'pending' AND NEW.admission = 'forced' THEN
        UPDATE django_pgqueue_job  -- start_anyway()
           SET lane = dependency_wait ->> 'lane', lane_state = NULL, dependency_wait = NULL
         WHERE id = NEW.id;
    ELSIF NEW.status = 'pending' OR NEW.lane IS NOT NULL OR NEW.lane_state IS DISTINCT FROM 'dependencies' THEN
        -- Unheld, requeued or replaced. Without a lane, the admission of earlier releases can't find the job.
        UPDATE django_pgqueue_job
           SET status = 'blocked',
               lane = NULL,
               lane_state = 'dependencies',
               admission = NULL,
               dependency_wait = jsonb_build_object('lane', COALESCE(lane, dependency_wait ->> 'lane'))
         WHERE id = NEW.id;
        INSERT INTO django_pgqueue_dependencycheck (kind, job_id) VALUES ('job', NEW.id);
        PERFORM pgqueue_request_dependency_checks(NULL);  -- the action notifies
    END IF;
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER pgqueue_dependencies_added AFTER INSERT ON django_pgqueue_jobdependency
    REFERENCING NEW TABLE AS added EXECUTE FUNCTION pgqueue_dependencies_added();

CREATE OR REPLACE TRIGGER pgqueue_dependency_changed AFTER UPDATE OF status, lane, lane_state ON django_pgqueue_job
    FOR EACH ROW WHEN (NEW.dependency_wait IS NOT NULL OR NEW.is_watched)
    EXECUTE FUNCTION pgqueue_dependency_changed();

CREATE OR REPLACE TRIGGER pgqueue_jobs_deleted AFTER DELETE ON django_pgqueue_job
    REFERENCING OLD TABLE AS deleted EXECUTE FUNCTION pgqueue_jobs_deleted();

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_dependencies_added(), pgqueue_dependency_changed(), pgqueue_jobs_deleted() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_dependencies_added() SET search_path = %1$s, pg_temp;
         ALTER FUNCTION pgqueue_dependency_changed() SET search_path = %1$s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
