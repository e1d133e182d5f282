-- Enqueue the deferred calls of each tenant's schema separately. See db/deferred_calls.py.

-- Replace one schema's deferred calls of a free key with one job. Those of other schemas wait until that job has
-- freed the key. *new_id* is an unused id.
CREATE OR REPLACE FUNCTION pgqueue_enqueue_deferred(task text, key text, new_id bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    last record;
    job django_pgqueue_job;
    names text;
    jobs int := 'django_pgqueue_job'::regclass::oid::int;
BEGIN
    WITH next AS (
        SELECT schema_name
          FROM django_pgqueue_deferredcall
         WHERE task_path = task AND job_key = key
         GROUP BY schema_name
         ORDER BY max(id)
         LIMIT 1
    ), taken AS (
        DELETE FROM django_pgqueue_deferredcall
         WHERE task_path = task AND job_key = key AND schema_name IS NOT DISTINCT FROM (TABLE next)
        RETURNING *
    )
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
    -- Name only the call's columns, as its own INSERT would have, so that the others get their defaults.
    SELECT string_agg(quote_ident(attname), ', ') INTO names
      FROM pg_attribute
     WHERE attrelid = 'django_pgqueue_job'::regclass
       AND (attname IN ('id', 'created_at', 'available_at') OR last.columns ? attname);
    EXECUTE format('INSERT INTO django_pgqueue_job (%1$s) SELECT %1$s FROM (SELECT ($1).*) AS job', names) USING job;

    -- As in db/notifications.py.
    IF NOT (pg_try_advisory_xact_lock_shared(jobs, hashtext(job.queue_name) & 63)
            AND pg_try_advisory_xact_lock_shared(jobs, 64)) THEN
        PERFORM pg_notify('django_pgqueue', job.queue_name);
    END IF;
END $$;
