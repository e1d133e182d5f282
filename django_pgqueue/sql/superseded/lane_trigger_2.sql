CREATE OR REPLACE FUNCTION pgqueue_lane() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off  -- its plans are cached while the table of checks grows
AS $$
DECLARE
    -- The job's status in the same lane before the change, or NULL if it is new there.
    before text := CASE WHEN OLD.lane = NEW.lane THEN OLD.status END;
    moment timestamptz := clock_timestamp();
    had_stopped_lane boolean := false;
    jobs int;
BEGIN
    -- Most changes need no check: heartbeats, admissions and claims.
    IF before = NEW.status THEN
        IF (OLD.lane_limit, OLD.lane_rate, OLD.lane_seconds)
               IS NOT DISTINCT FROM (NEW.lane_limit, NEW.lane_rate, NEW.lane_seconds)
           AND (before <> 'blocked' OR (OLD.queue_name, OLD.priority, OLD.available_at, OLD.lane_place)
                   IS NOT DISTINCT FROM (NEW.queue_name, NEW.priority, NEW.available_at, NEW.lane_place))
           OR before NOT IN ('pending', 'blocked', 'running') THEN
            RETURN NULL;
        END IF;
    ELSIF before = 'blocked' AND NEW.status = 'pending' AND OLD.available_at <= moment THEN
        RETURN NULL;
    ELSIF before IS NOT NULL AND NEW.status = 'running' THEN
        IF NEW.lane_rate IS NOT NULL THEN
            INSERT INTO django_pgqueue_lanecall (lane, due_at, is_start, started_at, job_id)
            VALUES (NEW.lane, moment + make_interval(secs => NEW.lane_seconds), true, moment, NEW.id);
        END IF;
        RETURN NULL;
    END IF;

    -- 1. What the job gives up.
    IF OLD.lane IS NULL OR (before IN ('pending', 'blocked') AND NEW.status IN ('pending', 'blocked')) THEN
        NULL;
    ELSIF OLD.status = 'running' AND (TG_OP = 'DELETE' OR NEW.status = 'cancelled') THEN
        -- Its task may run until the lease ends, so it keeps its place.
        INSERT INTO django_pgqueue_lanecall (lane, due_at, job_id, claim_version, started_at)
        VALUES (OLD.lane, OLD.lease_until, OLD.id, OLD.claim_version, OLD.claimed_at);
    ELSIF OLD.status IN ('pending', 'blocked', 'running') THEN
        PERFORM pgqueue_request_check(OLD.lane, moment);
    ELSIF OLD.status IN ('failed', 'held') AND OLD.lane_waits THEN
        -- Not = 'infinity', which dumpdata writes as the year 9999. The sum keeps the planner off the index of times.
        DELETE FROM django_pgqueue_lanecall
         WHERE job_id = OLD.id AND claim_version IS NOT NULL AND due_at + interval '0' > '9000-01-01';
        had_stopped_lane := FOUND;
        PERFORM pgqueue_request_check(OLD.lane, moment);
    ELSIF NEW.status IS DISTINCT FROM 'pending' AND NEW.status IS DISTINCT FROM 'blocked' THEN
        RETURN NULL;
    END IF;

    -- 2. What it becomes.
    IF NEW.lane IS NULL THEN
        NULL;
    ELSIF NEW.status = 'pending' AND NEW.admission = 'forced' AND (
              before = 'pending' AND NEW.lane_limit IS NULL
              OR before = 'running' AND NEW.attempts < OLD.attempts AND NEW.claim_version > OLD.claim_version
          ) THEN
        NULL;  -- its order got another rate, or its claim was released: start_anyway() applies until it starts
    ELSIF NEW.status = 'pending' AND before IN ('pending', 'running') AND NEW.lane_limit IS NULL
          AND NEW.admission IS DISTINCT FROM 'none' THEN
        UPDATE django_pgqueue_job SET admission = NULL WHERE id = NEW.id AND NEW.admission = 'forced';
        -- In an order, a job that will run again stays admitted. Nothing else would make it wait for the rate.
        UPDATE django_pgqueue_job
           SET available_at = start.ends_at
          FROM (
            SELECT LEAST(due_at, started_at + make_interval(secs => NEW.lane_seconds)) AS ends_at
              FROM django_pgqueue_lanecall
             WHERE NEW.lane_rate IS NOT NULL AND lane = NEW.lane AND is_start AND due_at > NEW.available_at
             ORDER BY ends_at DESC
            OFFSET NEW.lane_rate - 1
             LIMIT 1
          ) AS start
         WHERE id = NEW.id AND start.ends_at > NEW.available_at;
    ELSIF NEW.status = 'pending' AND before NOT IN ('pending', 'blocked') THEN
        -- Retried, released, requeued or unheld: it needs to be admitted again. This trigger fires once more.
        UPDATE django_pgqueue_job
           SET status = 'blocked',
               admission = NULL,
               lane_state = CASE WHEN had_stopped_lane THEN 'first'
                                 WHEN if_exists = 'debounce' AND lane_limit IS NULL THEN NULL
                                 WHEN available_at > moment THEN 'scheduled' END
         WHERE id = NEW.id;
    ELSIF NEW.status IN ('pending', 'blocked', 'running') THEN
        -- A scheduled job changes nothing before it is due, unless it was in the line until now.
        IF NEW.available_at <= moment OR NEW.lane_state IS DISTINCT FROM 'scheduled' OR before IS NOT NULL THEN
            PERFORM pgqueue_request_check(NEW.lane, moment, NEW.priority * -1, NEW.id);
        END IF;
        IF NEW.available_at > moment AND NEW.status = 'blocked' THEN
            PERFORM pgqueue_request_check(NEW.lane, NEW.available_at, NEW.priority * -1, NEW.id);
        END IF;
    ELSIF NEW.lane_waits AND (NEW.status = 'failed' OR NEW.status = 'held' AND (
              before = 'running' OR TG_OP = 'INSERT' AND NEW.lane_state = 'first'
          )) THEN
        -- on_failure="wait": the job has failed, or is held for an unknown effect, and stops its lane.
        INSERT INTO django_pgqueue_lanecall (lane, due_at, job_id, claim_version)
        VALUES (NEW.lane, 'infinity', NEW.id, NEW.claim_version);
        -- After a restore, only this tells it from a job that an operator has held.
        UPDATE django_pgqueue_job SET lane_state = 'first' WHERE id = NEW.id AND before = 'running' AND status = 'held';
    END IF;

    -- As in db/notifications.py. An enqueue notifies by itself, and a worker says so if it will check the lane.
    IF TG_OP <> 'INSERT' AND current_setting('django_pgqueue.looks', true) IS DISTINCT FROM 'on' THEN
        jobs := TG_RELID::int;
        IF NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(OLD.queue_name) & 63)
                AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
            PERFORM pg_notify('django_pgqueue', OLD.queue_name);
        END IF;
    END IF;
    RETURN NULL;
END $$;

-- The function has its owner's privileges, so it must not use the caller's search_path. PostgreSQL checks EXECUTE when
-- a trigger is created, not when it fires.
REVOKE EXECUTE ON FUNCTION pgqueue_lane() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_lane() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
