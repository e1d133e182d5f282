-- Request an admission check whenever a job in a concurrency group (the lane column) changes, in the same transaction.
-- See db/limits/admission.py.
--
-- This is a trigger so that it also covers restores and handwritten SQL. It never admits a job.

-- Request a check of a group at a given time. A check for a job that joins the group carries the job's position, which
-- resets the group's cursor. A check without a position means that the group may have gained capacity.
CREATE OR REPLACE FUNCTION pgqueue_request_check(
    name text, due timestamptz, job_rank int DEFAULT 32768, job bigint DEFAULT 0
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    last_id uuid := NULLIF(current_setting('django_pgqueue.last_check', true), '');
    last django_pgqueue_lanecall;
BEGIN
    -- One check is enough for a bulk change, but only if it commits with the change. The setting is local, so it names
    -- a row of this transaction.
    IF last_id IS NOT NULL THEN
        SELECT * INTO last FROM django_pgqueue_lanecall WHERE id = last_id;
        IF last.lane = name
           AND (last.job_id = 0) = (job = 0) AND (last.rank, last.job_id) <= (job_rank, job)
           AND (last.due_at = due OR GREATEST(last.due_at, due) <= clock_timestamp()) THEN
            RETURN;
        END IF;
    END IF;
    INSERT INTO django_pgqueue_lanecall (lane, due_at, rank, job_id)
    VALUES (name, due, job_rank, job)
    RETURNING id INTO last_id;
    last_id := set_config('django_pgqueue.last_check', last_id::text, true);
END $$;

-- These are AFTER triggers because a BEFORE trigger locks every row once more, even for jobs without a group. The
-- conditions are short because PostgreSQL parses them for every statement.
CREATE OR REPLACE TRIGGER pgqueue_lane_insert AFTER INSERT ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.lane IS NOT NULL) EXECUTE FUNCTION pgqueue_lane();

CREATE OR REPLACE TRIGGER pgqueue_lane_delete AFTER DELETE ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.lane IS NOT NULL) EXECUTE FUNCTION pgqueue_lane();

CREATE OR REPLACE TRIGGER pgqueue_lane_update AFTER UPDATE ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.lane IS NOT NULL OR NEW.lane IS NOT NULL) EXECUTE FUNCTION pgqueue_lane();
