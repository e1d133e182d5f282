-- What the release with migrations 0001 and 0002 sends. Workers and web processes of it go on beside an upgrade.

-- enqueue

INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority,
    available_at, created_at, attempts, max_attempts, claim_version
)
VALUES (
    %(backend)s, %(queue_name)s, %(task_path)s, %(args)s::jsonb, %(kwargs)s::jsonb, 'pending', %(priority)s,
    GREATEST(%(run_after)s::timestamptz, clock_timestamp()), clock_timestamp(), 0, %(max_attempts)s, 0
)
RETURNING id, date_part('epoch', created_at), 
CASE WHEN %(notify)s::text <> 'never'
      AND available_at < clock_timestamp() + interval '4500 s'
      AND (%(notify)s::text = 'always'
           OR NOT (pg_try_advisory_xact_lock_shared('django_pgqueue_job'::regclass::oid::int, hashtext(queue_name) & 63)
                   AND pg_try_advisory_xact_lock_shared('django_pgqueue_job'::regclass::oid::int, 64)))
     THEN pg_notify('django_pgqueue', queue_name) END

-- claim

UPDATE django_pgqueue_job
   SET status = 'running',
       attempts = attempts + 1,
       claim_version = claim_version + 1,
       claimed_by = %(owner)s,
       claimed_at = statement_timestamp(),
       lease_until = statement_timestamp() + make_interval(secs => %(lease_seconds)s::float8),
       started_at = COALESCE(started_at, statement_timestamp())
 WHERE id = ANY(ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE status = 'pending'
           AND queue_name = (SELECT %(queue_name)s::text)
           AND priority = (SELECT %(priority)s::smallint)
           AND available_at <= statement_timestamp()
           AND (available_at, id) >= (to_timestamp((SELECT %(floor_at)s::float8)), (SELECT %(floor_id)s::bigint))
         ORDER BY available_at, id
         LIMIT (SELECT %(limit)s::bigint)
           FOR NO KEY UPDATE SKIP LOCKED
     ))
RETURNING id, claim_version, backend, queue_name, task_path, args::text, kwargs::text, priority,
          attempts, max_attempts, snoozes, date_part('epoch', available_at), date_part('epoch', created_at),
          date_part('epoch', started_at), date_part('epoch', claimed_at)

-- renew

WITH held AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND (id::text || ':' || claim_version || ':' || status) = ANY(%(fences)s::text[])
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE django_pgqueue_job
   SET lease_until = clock_timestamp() + make_interval(secs => %(lease_seconds)s::float8)
 WHERE id = ANY(ARRAY(SELECT id FROM held))
RETURNING id

-- succeed

UPDATE django_pgqueue_job
   SET status = 'done',
       finished_at = clock_timestamp(),
       lease_until = NULL,
       return_value = %(results)s::jsonb -> id::text
 WHERE id = ANY(%(ids)s::bigint[])
   AND claim_version = %(version)s
   AND status COLLATE "C" = 'running'

-- retry

WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           available_at = clock_timestamp()
               + make_interval(secs => (%(delays)s::float8[])[array_position(%(ids)s::bigint[], id)]),
           lease_until = NULL,
           last_error = (%(summaries)s::text[])[array_position(%(ids)s::bigint[], id)]
     WHERE id = ANY(%(ids)s::bigint[])
       AND (id::text || ':' || claim_version || ':' || status) = ANY(%(fences)s::text[])
    RETURNING id, claim_version, attempts, claimed_by, claimed_at, queue_name, available_at
), recorded AS (
    INSERT INTO django_pgqueue_jobattempt (
        job_id, claim_version, attempt, outcome, counted,
        error_class, fingerprint, message, traceback, worker, started_at, ended_at
    )
    SELECT id, claim_version, attempts, (%(endings)s::text[])[array_position(%(ids)s::bigint[], id)], true,
           (%(error_classes)s::text[])[array_position(%(ids)s::bigint[], id)],
           (%(fingerprints)s::text[])[array_position(%(ids)s::bigint[], id)],
           (%(messages)s::text[])[array_position(%(ids)s::bigint[], id)],
           (%(tracebacks)s::text[])[array_position(%(ids)s::bigint[], id)],
           claimed_by, claimed_at, clock_timestamp()
      FROM ended
), rung AS (
    SELECT 
CASE WHEN available_at < clock_timestamp() + interval '4500 s'
      AND NOT (pg_try_advisory_xact_lock_shared('django_pgqueue_job'::regclass::oid::int, hashtext(queue_name) & 63)
               AND pg_try_advisory_xact_lock_shared('django_pgqueue_job'::regclass::oid::int, 64))
     THEN pg_notify('django_pgqueue', queue_name) END

      FROM (SELECT queue_name, min(available_at) AS available_at FROM ended GROUP BY queue_name) AS changed
)
SELECT id, (SELECT count(*) FROM rung) FROM ended

-- expired

SELECT id, claim_version, attempts, max_attempts, task_path, queue_name, claimed_by
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND lease_until < (SELECT clock_timestamp())
   AND lease_until >= COALESCE((SELECT clock_timestamp()) - make_interval(secs => %(reach)s::float8), '-infinity')
   AND (SELECT clock_timestamp() NOT BETWEEN pg_postmaster_start_time()
                                         AND pg_postmaster_start_time() + make_interval(secs => %(patience)s::float8))
 ORDER BY lease_until
 LIMIT %(limit)s
   FOR NO KEY UPDATE SKIP LOCKED

-- recover

WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = CASE WHEN attempts < max_attempts THEN 'pending' ELSE 'failed' END,
           finished_at = CASE WHEN attempts < max_attempts THEN NULL ELSE clock_timestamp() END,
           available_at = CASE WHEN attempts < max_attempts THEN clock_timestamp()
               + make_interval(secs => (%(delays)s::float8[])[array_position(%(ids)s::bigint[], id)])
               ELSE available_at END,
           claim_version = claim_version + 1,
           lease_until = NULL,
           last_error = %(summary)s
     WHERE id = ANY(%(ids)s::bigint[])
       AND (id::text || ':' || claim_version || ':' || status) = ANY(%(fences)s::text[])
    RETURNING id, claim_version - 1 AS claim_version, attempts, status, claimed_by, claimed_at,
              queue_name, CASE WHEN status = 'pending' THEN available_at END AS available_at
), recorded AS (
    INSERT INTO django_pgqueue_jobattempt (
        job_id, claim_version, attempt, outcome, counted,
        error_class, fingerprint, message, traceback, worker, started_at, ended_at
    )
    SELECT id, claim_version, attempts, %(outcome)s, true,
           %(error_class)s, %(fingerprint)s, %(message)s, '', claimed_by, claimed_at, clock_timestamp()
      FROM ended
), rung AS (
    SELECT 
CASE WHEN available_at < clock_timestamp() + interval '4500 s'
      AND NOT (pg_try_advisory_xact_lock_shared('django_pgqueue_job'::regclass::oid::int, hashtext(queue_name) & 63)
               AND pg_try_advisory_xact_lock_shared('django_pgqueue_job'::regclass::oid::int, 64))
     THEN pg_notify('django_pgqueue', queue_name) END

      FROM (SELECT queue_name, min(available_at) AS available_at FROM ended GROUP BY queue_name) AS changed
)
SELECT id, status, (SELECT count(*) FROM rung) FROM ended

-- report worker

WITH forgotten AS (
    DELETE FROM django_pgqueue_worker
     WHERE seen_at < clock_timestamp() - interval '1 day'
       AND name <> %(name)s
)
INSERT INTO django_pgqueue_worker (
    name, hostname, process_id, backend, queues, serves, concurrency, started_at, seen_at, turned_at
)
VALUES (
    %(name)s, %(hostname)s, %(process_id)s, %(backend)s, %(queues)s, %(serves)s::jsonb, %(concurrency)s,
    clock_timestamp(), clock_timestamp(), clock_timestamp() - make_interval(secs => %(turned_for)s::float8)
)
    ON CONFLICT (name) DO UPDATE SET seen_at = EXCLUDED.seen_at, turned_at = EXCLUDED.turned_at
RETURNING id

-- live workers

SELECT name, hostname, backend, serves,
       EXTRACT(EPOCH FROM clock_timestamp() - turned_at)::float8
  FROM django_pgqueue_worker
 WHERE seen_at > clock_timestamp() - make_interval(secs => %(seen_within)s::float8)
   AND (backend = %(backend)s OR backend IS NULL)
 ORDER BY turned_at NULLS FIRST, name
