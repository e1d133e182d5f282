-- Admission counts only the admitted jobs after a group's scan cursor (see db/limits/admission.py). If one of them gets a
-- higher priority, it moves before the cursor, so the cursor must go in the same transaction. A check would be too late.
--
-- The group's lock keeps a worker from setting a new cursor by the old priority.
CREATE OR REPLACE FUNCTION pgqueue_priority_raised() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET lock_timeout = 0  -- a worker holds that lock for one short transaction
AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended(NEW.lane, TG_RELID::bigint));
    DELETE FROM django_pgqueue_lanefloor WHERE lane = NEW.lane;
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER pgqueue_priority_raised AFTER UPDATE OF priority ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.lane IS NOT NULL AND NEW.priority > OLD.priority AND NEW.status IN ('pending', 'running'))
    EXECUTE FUNCTION pgqueue_priority_raised();

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_priority_raised() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_priority_raised() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
