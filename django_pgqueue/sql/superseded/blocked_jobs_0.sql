-- Count the due blocked jobs by queue and priority. *ready* jobs could start if a worker checked their group. The
-- others are *waiting* because of their order or limit.
--
-- Workers admit ready jobs immediately, so these exist only in groups with an overdue check, an offer or an expired
-- lease. The rule is the one in core/limits.py, applied to each queue separately.
--
-- This is a function so that it has its own planner settings: JIT compilation would take seconds. Like a view, it runs
-- with its owner's privileges. It returns nothing to a role that can read neither the jobs nor the view below.
CREATE OR REPLACE FUNCTION pgqueue_blocked_jobs()
RETURNS TABLE (queue_name varchar, priority smallint, ready bigint, ready_since timestamptz, first_ready_id bigint,
               waiting bigint)
LANGUAGE plpgsql STABLE SECURITY DEFINER ROWS 10
SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
AS $$
#variable_conflict use_column
DECLARE
    caller name := COALESCE(NULLIF(current_setting('role'), 'none'), session_user);
BEGIN
IF NOT has_any_column_privilege(caller, 'django_pgqueue_queues_now', 'SELECT')
   AND NOT has_any_column_privilege(caller, 'django_pgqueue_job', 'SELECT') THEN
    RETURN;
END IF;

RETURN QUERY
WITH change AS MATERIALIZED (
    (
        SELECT lane, CASE WHEN rank = 32768 THEN due_at END AS room_since
          FROM django_pgqueue_lanecall
         WHERE due_at <= statement_timestamp()
         ORDER BY due_at
         LIMIT 10000
    )
    UNION ALL
    (SELECT lane, made_at FROM django_pgqueue_laneoffer ORDER BY queue_name, made_at LIMIT 10000)
    UNION ALL
    (
        SELECT lane, lease_until
          FROM django_pgqueue_job
         WHERE status = 'running' AND lease_until < statement_timestamp()
         ORDER BY lease_until
         LIMIT 10000
    )
), candidate AS MATERIALIZED (
    SELECT job.*, room_since
      FROM (SELECT lane AS name, max(room_since) AS room_since FROM change GROUP BY lane) AS changed
     CROSS JOIN LATERAL (
            WITH RECURSIVE queue AS (
                (
                    SELECT queue_name, LEAST(COALESCE(lane_limit, 1), lane_rate) AS most
                      FROM django_pgqueue_job
                     WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                     ORDER BY queue_name DESC
                     LIMIT 1
                )
                UNION ALL
                SELECT previous.*
                  FROM queue
                 CROSS JOIN LATERAL (
                        SELECT queue_name, LEAST(COALESCE(lane_limit, 1), lane_rate)
                          FROM django_pgqueue_job
                         WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                           AND queue_name < queue.queue_name
                         ORDER BY queue_name DESC
                         LIMIT 1
                     ) AS previous
            ), due AS (
                SELECT head.*
                  FROM queue
                 CROSS JOIN LATERAL (
                        SELECT id, lane, queue_name, priority, available_at, lane_limit, lane_rate, lane_seconds,
                               lane_state, lane_place
                          FROM django_pgqueue_job
                         WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                           AND queue_name = queue.queue_name
                           AND (available_at <= statement_timestamp() OR if_exists = 'debounce' AND lane_limit IS NULL)
                         ORDER BY priority * -1, COALESCE(lane_place, id)
                         LIMIT LEAST(queue.most, 10000)
                     ) AS head
                UNION ALL
                SELECT other.*
                  FROM unnest(ARRAY['first', 'scheduled']) AS state
                 CROSS JOIN LATERAL (
                        SELECT id, lane, queue_name, priority, available_at, lane_limit, lane_rate, lane_seconds,
                               lane_state, lane_place
                          FROM django_pgqueue_job
                         WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state = state
                           AND available_at <= statement_timestamp()
                         ORDER BY available_at
                         LIMIT 10000
                     ) AS other
            )
            SELECT *, row_number() OVER (
                       PARTITION BY CASE WHEN lane_limit IS NOT NULL THEN queue_name END
                       ORDER BY lane_state IS DISTINCT FROM 'first', priority DESC, COALESCE(lane_place, id)
                   ) AS position
              FROM due
         ) AS job
     LIMIT 20000
), judged AS MATERIALIZED (
    -- Jobs are grouped so that the holders and starts of a lane are counted once.
    SELECT job.id, queue_name, priority, since,
           job.position + admitted.pending + admitted.running + counted.kept <= COALESCE(lane_limit, 1)
               AND (job.position + admitted.pending + counted.starts <= lane_rate OR lane_rate IS NULL) AS is_ready
      FROM (
        SELECT lane, queue_name, lane_limit, lane_rate, lane_seconds, array_agg(id) AS ids,
               array_agg(priority) AS priorities, array_agg(position) AS positions,
               array_agg(GREATEST(available_at, room_since)) AS times
          FROM candidate
         WHERE available_at <= statement_timestamp()
         GROUP BY lane, queue_name, lane_limit, lane_rate, lane_seconds
      ) AS alike
     CROSS JOIN LATERAL (
            SELECT count(*) FILTER (WHERE state = 'pending' AND (is_rival OR alike.lane_limit IS NULL)) AS pending,
                   count(*) FILTER (WHERE state = 'running' AND lease_until >= statement_timestamp()) AS running
              FROM unnest(ARRAY['pending', 'running']) AS state
             CROSS JOIN LATERAL (
                    SELECT lease_until, queue_name = alike.queue_name OR admission = 'forced' AS is_rival
                      FROM django_pgqueue_job
                     WHERE lane = alike.lane AND status = state AND status IN ('pending', 'blocked', 'running')
                    OFFSET 0
                 ) AS holder
         ) AS admitted
     CROSS JOIN LATERAL (
            SELECT count(claim_version) AS kept,
                   count(*) FILTER (
                       WHERE is_start AND started_at > statement_timestamp() - make_interval(secs => alike.lane_seconds)
                   ) AS starts
              FROM django_pgqueue_lanecall
             WHERE lane = alike.lane AND due_at > statement_timestamp() AND (is_start OR claim_version IS NOT NULL)
         ) AS counted
     CROSS JOIN unnest(ids, priorities, positions, times) AS job(id, priority, position, since)
), in_line AS (
    SELECT id, queue_name, priority, NULL::timestamptz AS since, false AS is_ready
      FROM (
        (
            SELECT id, lane, queue_name, priority, available_at
              FROM django_pgqueue_job
             WHERE status = 'blocked' AND lane_state IS NULL
             ORDER BY COALESCE(lane, ''), queue_name
             LIMIT 20000
        )
        UNION ALL
        (
            SELECT id, lane, queue_name, priority, available_at
              FROM django_pgqueue_job
             WHERE status = 'blocked' AND lane_state = 'first'
             ORDER BY COALESCE(lane, '')
             LIMIT 10000
        )
      ) AS job
     WHERE available_at <= statement_timestamp()
       -- Objects serve as sets, because the planner may compare each row with all rows of a subquery.
       AND NOT (SELECT COALESCE(jsonb_object_agg(id, true), '{}') FROM judged) ? id::text
       -- Beyond the limit, a lane may have a check that was not read.
       AND ((SELECT count(*) FROM change) < 10000 OR (SELECT jsonb_object_agg(lane, true) FROM candidate) ? lane)
)
SELECT queue_name::varchar, priority,
       count(*) FILTER (WHERE is_ready) AS ready,
       min(since) FILTER (WHERE is_ready) AS ready_since,
       min(id) FILTER (WHERE is_ready) AS first_ready_id,
       count(*) FILTER (WHERE NOT is_ready) AS waiting
  FROM (TABLE judged UNION ALL TABLE in_line) AS job
 GROUP BY queue_name, priority;
END $$;

DO $$ BEGIN
    EXECUTE format(
        'ALTER FUNCTION pgqueue_blocked_jobs() SET search_path = %s, pg_temp',
        (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = 'django_pgqueue_job'::regclass)
    );
END $$;
