"""The statement for each outcome of a claim. `settle` runs them, and explains their parameters."""

from .attempts import RECORD_SQL
from .fence import FENCE, FENCE_OF_ONE
from .limits.refunds import refund_sql
from .notifications import ring_for

SUCCEED_SQL = f"""
UPDATE django_pgqueue_job
   SET status = 'done',
       finished_at = clock_timestamp(),
       lease_until = NULL,
       return_value = %(results)s::jsonb -> id::text
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
RETURNING id
"""

# The same for one job. Workers keep its plan: it takes as long to plan as to run.
SUCCEED_ONE_SQL = f"""
UPDATE django_pgqueue_job
   SET status = 'done',
       finished_at = clock_timestamp(),
       lease_until = NULL,
       return_value = %(result)s::jsonb
 WHERE id = %(id)s::bigint
   AND {FENCE_OF_ONE}
RETURNING id
"""

RETRY_SQL = f"""
WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           available_at = clock_timestamp()
               + make_interval(secs => (%(delays)s::float8[])[array_position(%(ids)s::bigint[], id)]),
           lease_until = NULL,
           last_error = (%(summaries)s::text[])[array_position(%(ids)s::bigint[], id)]
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at,
              array_position(%(ids)s::bigint[], id) AS place, queue_name, available_at
), recorded AS ({RECORD_SQL}), rung AS ({ring_for("ended")})
SELECT id, (SELECT count(*) FROM rung) FROM ended
"""

# The attempt is refunded and leaves no record, but the job counts its snoozes. If its last error says that no worker
# knew its task, that is cleared, because this worker does.
SNOOZE_SQL = f"""
WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           available_at = clock_timestamp()
               + make_interval(secs => (%(delays)s::float8[])[array_position(%(ids)s::bigint[], id)]),
           attempts = attempts - 1,
           snoozes = snoozes + 1,
           last_error = CASE WHEN NOT starts_with(last_error, 'UnknownTask: ') THEN last_error END,
           lease_until = NULL
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, queue_name, available_at
), rung AS ({ring_for("ended")})
SELECT id, (SELECT count(*) FROM rung) FROM ended
"""

# The attempt is refunded, so that the job can run when it is unheld.
HOLD_SQL = f"""
UPDATE django_pgqueue_job
   SET status = 'held',
       attempts = attempts - 1,
       last_error = (%(reasons)s::text[])[array_position(%(ids)s::bigint[], id)],
       lease_until = NULL
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
RETURNING id
"""

FAIL_SQL = f"""
WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'failed',
           finished_at = clock_timestamp(),
           lease_until = NULL,
           last_error = (%(summaries)s::text[])[array_position(%(ids)s::bigint[], id)]
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at,
              array_position(%(ids)s::bigint[], id) AS place
), recorded AS ({RECORD_SQL}
), refunded AS ({refund_sql("ended WHERE id = ANY(%(unstarted)s::bigint[])")})
SELECT id FROM ended
"""

# The task was not called, or has met an outage. The attempt is refunded and leaves no record. The version rises, so
# that nobody who still has the claim can end it.
RELEASE_SQL = f"""
WITH released AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           claim_version = claim_version + 1,
           attempts = attempts - 1,
           -- Equal if this was the first claim: then the job has not started yet.
           started_at = NULLIF(started_at, claimed_at),
           available_at = GREATEST(available_at, clock_timestamp() + make_interval(secs => %(delay)s::float8)),
           last_error = COALESCE(NULLIF(%(reason)s::text, ''), last_error),
           lease_until = NULL
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, queue_name, available_at, claimed_at
), refunded AS ({refund_sql("released WHERE NOT %(was_called)s::bool")}
), rung AS ({ring_for("released")})
SELECT id, (SELECT count(*) FROM rung) FROM released
"""

# The task was interrupted. The attempt is recorded, and refunded unless this job was interrupted too often already:
# then it counts. If the last attempt counts, the job fails, at the same version as by any other failure. A failed job
# is not returned, so `_classify` reads its row, and its outcome becomes `Failed`.
INTERRUPT_SQL = f"""
WITH ended AS MATERIALIZED (
    SELECT id, claim_version, attempts AS attempt, claimed_by, claimed_at, 1 AS place,
           -- A requeue resets started_at, and so this count begins anew.
           (
               SELECT count(*)
                 FROM django_pgqueue_jobattempt AS earlier
                WHERE earlier.job_id = job.id
                  AND NOT earlier.counted
                  AND earlier.started_at >= job.started_at
           ) >= %(refunds)s AS counted,
           attempts >= max_attempts AS is_last
      FROM django_pgqueue_job AS job
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
     ORDER BY id
       FOR NO KEY UPDATE
), recorded AS ({RECORD_SQL}), failed AS (
    UPDATE django_pgqueue_job
       SET status = 'failed',
           finished_at = clock_timestamp(),
           last_error = %(message)s,
           lease_until = NULL
     WHERE id = ANY(ARRAY(SELECT id FROM ended WHERE counted AND is_last))
), released AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           claim_version = claim_version + 1,
           attempts = CASE WHEN id = ANY(ARRAY(SELECT id FROM ended WHERE counted)) THEN attempts ELSE attempts - 1 END,
           available_at = GREATEST(available_at, clock_timestamp() + make_interval(secs => %(delay)s::float8)),
           last_error = %(message)s,
           lease_until = NULL
     WHERE id = ANY(ARRAY(SELECT id FROM ended WHERE NOT (counted AND is_last)))
    RETURNING id, queue_name, available_at
), rung AS ({ring_for("released")})
SELECT id, (SELECT count(*) FROM rung) FROM released
"""
