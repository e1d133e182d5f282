-- Workers plan a schedule's next run again, counting from changed_at, whenever that column changes. So it must change
-- with the timing, however the row is written. It must not change otherwise: a later time would skip a run that is due,
-- and an earlier one, from a stale model instance or a fixture, would repeat one.
CREATE OR REPLACE FUNCTION pgqueue_schedule_written() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    NEW.changed_at := OLD.changed_at;
    -- For an INSERT, the columns of OLD are NULL.
    IF (NEW.is_enabled, NEW.expression, NEW.every_seconds, NEW.time_zone, NEW.fingerprint, NEW.retired_at)
       IS DISTINCT FROM
       (OLD.is_enabled, OLD.expression, OLD.every_seconds, OLD.time_zone, OLD.fingerprint, OLD.retired_at)
       -- Any change may have fixed a problem, and a new plan clears it.
       OR NEW IS DISTINCT FROM OLD
          AND EXISTS (SELECT FROM django_pgqueue_scheduleprogress WHERE schedule_id = NEW.id AND problem <> '')
    THEN
        NEW.changed_at := clock_timestamp();
    END IF;
    RETURN NEW;
END $$;

CREATE OR REPLACE TRIGGER pgqueue_schedule_written BEFORE INSERT OR UPDATE ON django_pgqueue_schedule FOR EACH ROW
    EXECUTE FUNCTION pgqueue_schedule_written();

-- As in lane_trigger_3.sql.
REVOKE EXECUTE ON FUNCTION pgqueue_schedule_written() FROM PUBLIC;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_schedule_written() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
