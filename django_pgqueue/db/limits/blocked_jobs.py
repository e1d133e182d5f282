"""What blocked jobs wait for, told to people: on a job's page, and by the health check."""

from typing import NamedTuple

from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.scan import QueueRange

COUNTED_JOBS = 1_000  # a longer line is not counted to its end
LOOKED_AT_LANES = 10_000  # for those that stand still, so that a health check stays quick
NAMED_LANES = 100

# Those that have a place in the lane. Some have ended and keep it: a job that has stopped its order, which
# comes first here, and a cancelled job for its task. Then comes the longest running.
HOLDER_SQL = """
SELECT id, status, date_part('epoch', clock_timestamp()) - date_part('epoch', claimed_at),
       date_part('epoch', until) - date_part('epoch', clock_timestamp()), count(*) OVER ()
  FROM (
    SELECT id, status, claimed_at, available_at AS until
      FROM django_pgqueue_job
     WHERE lane = %(lane)s AND status IN ('pending', 'running')
    UNION ALL
    SELECT job.id, job.status, job.claimed_at, call.due_at
      FROM django_pgqueue_lanecall AS call
      JOIN django_pgqueue_job AS job ON job.id = call.job_id
     WHERE call.lane = %(lane)s AND call.claim_version IS NOT NULL AND call.due_at > clock_timestamp()
       AND job.status IN ('cancelled', 'failed', 'held')
  ) AS job
 ORDER BY status IN ('failed', 'held') DESC, status DESC, claimed_at, id
 LIMIT 1
"""

# The starts that count for the rate of a lane, and when the first of them does not count any more.
STARTS_SQL = """
SELECT count(*), date_part('epoch', min(ends_at) - clock_timestamp())
  FROM django_pgqueue_lanecall, LEAST(due_at, started_at + make_interval(secs => %(seconds)s::float8)) AS ends_at
 WHERE lane = %(lane)s AND is_start AND ends_at > clock_timestamp()
"""

AHEAD_SQL = """
SELECT count(*)
  FROM (
    SELECT
      FROM django_pgqueue_job
     WHERE lane = %(lane)s
       AND status = 'blocked'
       AND (priority * -1, id) < (%(priority)s * -1, %(id)s)  -- for the index; no place is before its job's id
       AND (priority * -1, COALESCE(lane_place, id)) < (%(priority)s * -1, %(id)s)
       AND (available_at <= clock_timestamp() OR if_exists = 'debounce' AND lane_limit IS NULL)
     LIMIT %(limit)s
  ) AS ahead
"""

# Lanes in which somebody waits, and nothing has started for long. One with starts that still count for its rate does
# not stand still.
#
# Lanes are read off their index one by one, backwards, because a lane ends with its pending and running jobs. So one
# row shows of most lanes that they move. In the others the holder is found as in `lane_state`.
STANDING_SQL = """
WITH RECURSIVE lane AS (
    (
        SELECT lane AS name, status, GREATEST(claimed_at, created_at) AS since, 1 AS place
          FROM django_pgqueue_job
         WHERE lane IS NOT NULL AND status IN ('pending', 'blocked', 'running')
         ORDER BY lane DESC, status DESC
         LIMIT 1
    )
    UNION ALL
    SELECT previous.*, place + 1
      FROM lane
     CROSS JOIN LATERAL (
            SELECT job.lane, job.status, GREATEST(claimed_at, created_at)
              FROM django_pgqueue_job AS job
             WHERE job.lane < lane.name AND job.status IN ('pending', 'blocked', 'running')
             ORDER BY job.lane DESC, job.status DESC
             LIMIT 1
         ) AS previous
     WHERE place < %(lanes)s
), doubtful AS (
    SELECT name
      FROM lane
     WHERE status = 'blocked' OR since < (SELECT clock_timestamp() - make_interval(secs => %(longer_than)s::float8))
)
SELECT name, waiting.id, waiting.queue_name, COALESCE(dead.job_id, holder.id),
       COALESCE((SELECT status FROM django_pgqueue_job WHERE id = dead.job_id), holder.status),
       holder.queue_name, holder.seconds,
       (
           SELECT (
                      SELECT id
                        FROM django_pgqueue_job
                       WHERE task_path = failed.task_path AND job_key = failed.job_key AND id <> failed.id
                         AND status IN ('pending', 'blocked', 'held', 'running')
                  )
             FROM django_pgqueue_job AS failed
            WHERE id = dead.job_id
       )
  FROM doubtful
  LEFT JOIN LATERAL (
        SELECT id, state AS status, queue_name,
               date_part('epoch', clock_timestamp()) - date_part('epoch', since) AS seconds
          FROM unnest(ARRAY['pending', 'running']) AS state
         CROSS JOIN LATERAL (
                SELECT id, queue_name, GREATEST(claimed_at, created_at) AS since
                  FROM django_pgqueue_job AS job
                 WHERE job.lane = name AND status = state AND status IN ('pending', 'blocked', 'running')
                OFFSET 0
             ) AS admitted
         ORDER BY since DESC
         LIMIT 1
     ) AS holder ON true
 CROSS JOIN LATERAL (
        SELECT id, queue_name
          FROM django_pgqueue_job AS job
         WHERE (holder.seconds > %(longer_than)s::float8 OR holder.seconds IS NULL)
           AND job.lane = name
           AND status = 'blocked'
           AND available_at < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
         ORDER BY priority * -1, id
         LIMIT 1
     ) AS waiting
  LEFT JOIN LATERAL (
        SELECT job_id
          FROM django_pgqueue_lanecall AS call
         WHERE call.lane = name AND claim_version IS NOT NULL AND due_at > '9000-01-01'
         LIMIT 1
     ) AS dead ON true
 WHERE NOT EXISTS (
           SELECT FROM django_pgqueue_lanecall AS call
            WHERE call.lane = name AND is_start AND due_at > clock_timestamp()
       )
 LIMIT %(limit)s
"""

BLOCKED_SQL = """
SELECT queue_name, priority, date_part('epoch', ready_since), first_ready_id,
       date_part('epoch', ready_since) - date_part('epoch', clock_timestamp()), ready, waiting
  FROM pgqueue_blocked_jobs()
"""


class Blocked(NamedTuple):
    """The blocked jobs of a *band* that are due. *ready* ones could start; *waiting* ones wait for their lane."""

    queue_range: QueueRange
    ready: int
    waiting: int


class Holder(NamedTuple):
    """
    One of the *holders* that others in the lane wait for. All times are in seconds.

    It was claimed *since* then. If it is pending, it is due after *more*; if it was cancelled, it keeps its place for
    so long at most.
    """

    id: int
    status: str
    since: float | None
    more: float
    holders: int


class StalledGroup(NamedTuple):
    """
    A lane in which job *waiting_id* waits.

    The holder is a failed or held job that has stopped the order, or else the last job that was admitted,
    *seconds* ago. It is ``None`` if nobody keeps that job from running. A failed holder cannot be requeued while the
    job *key_holder_id* has its job key.
    """

    name: str
    waiting_id: int
    queue_name: str
    holder_id: int | None
    holder_status: str | None
    holder_queue: str | None
    seconds: float | None
    key_holder_id: int | None = None


def blocked(connection: Connection) -> list[Blocked]:
    """Return the blocked jobs that are due. A band's first job is the first that is ready, if any is."""
    return [
        Blocked(QueueRange(*queue_range), ready, waiting)
        for *queue_range, ready, waiting in fetch(connection, BLOCKED_SQL, {})
    ]


def holder_of(connection: Connection, lane: str) -> Holder | None:
    """Return the job that those of *lane* wait for, ``None`` if it has none."""
    rows = fetch(connection, HOLDER_SQL, {"lane": lane})
    return Holder(*rows[0]) if rows else None


def starts_in(connection: Connection, lane: str, seconds: float | None) -> tuple[int, float | None]:
    """Return how many starts of *lane* count for a period of *seconds*, and when there will be one less."""
    return fetch(connection, STARTS_SQL, {"lane": lane, "seconds": seconds})[0]


def count_ahead(connection: Connection, lane: str, priority: int, place: int) -> int:
    """Count the jobs of *lane* that stand in line before this one, COUNTED_JOBS at most."""
    parameters = {"lane": lane, "priority": priority, "id": place, "limit": COUNTED_JOBS}
    return fetch(connection, AHEAD_SQL, parameters)[0][0]


def stalled_groups(connection: Connection, longer_than: float) -> list[StalledGroup]:
    """Return up to NAMED_LANES lanes in which a job waits and none has started for *longer_than* seconds."""
    parameters = {"longer_than": longer_than, "lanes": LOOKED_AT_LANES, "limit": NAMED_LANES}
    return sorted(StalledGroup(*row) for row in fetch(connection, STANDING_SQL, parameters))
