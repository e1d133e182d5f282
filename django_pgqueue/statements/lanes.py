"""
Let jobs with a key run one at a time in order, a few at once, or so many in a period.

All jobs with one key are a *lane*. Those that wait in it are blocked. The lane *admits* some: they become pending, and
are ordinary jobs from then on. So claims, endings and recovery know nothing of lanes.

Triggers write a *call* for whatever changes a lane, in the transaction of the change: "look at this lane, from then
on". So no change is forgotten, also of an earlier release or by hand. To look at lanes takes two statements in one
transaction, at Read Committed. The first takes the calls that are due, and locks their lanes. The second admits jobs.
Its snapshot is younger than the locks, so it sees every job that was admitted before. If the transaction is rolled
back, the calls are there again.

Enqueues lock nothing: a transaction that stays open after an enqueue keeps nobody else from using the key.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ..outcomes import Claim
from .bell import RING_IF_ASLEEP
from .careful import savepoint, write_carefully
from .database import Connection, change, fetch
from .sweep import Band

CALLS = 200  # to take at a time. Each may lock a lane, and the server has room for some thousands of locks

# This table comes with the last column that a claim reads, later than those of lanes.
KNOWS_LANES_SQL = "SELECT to_regclass('django_pgqueue_figures') IS NOT NULL"

# Tell the trigger that a worker looks by itself at the lanes it changes. For all others it notifies sleeping workers.
SESSION_LOOKS_SQL = "SET django_pgqueue.looks = 'on'"
TRANSACTION_LOOKS_SQL = "SET LOCAL django_pgqueue.looks = 'on'"

# A lane's lock is tried and never waited for, because a worker may be stopped while it has one. Then the lane is called
# again soon. The table's OID keeps these locks apart from those of other schemas, and of the project.
TAKE_SQL = """
WITH taken AS MATERIALIZED (
    DELETE FROM django_pgqueue_lanecall
     WHERE id = ANY(ARRAY(
            SELECT id
              FROM django_pgqueue_lanecall
             WHERE due_at <= (SELECT clock_timestamp())
               AND due_at >= to_timestamp((SELECT %(since)s::float8))
             ORDER BY due_at
             LIMIT (SELECT %(limit)s::bigint)
               FOR UPDATE SKIP LOCKED
         ))
    RETURNING lane, rank, job_id
), tried AS MATERIALIZED (
    SELECT lane,
           pg_try_advisory_xact_lock(
               hashtextextended(lane, 'django_pgqueue_job'::regclass::oid::bigint)
           ) AS is_ours
      FROM (SELECT DISTINCT lane FROM taken) AS called
), called_again AS (
    INSERT INTO django_pgqueue_lanecall (due_at, lane, rank, job_id)
    SELECT DISTINCT ON (lane) clock_timestamp() + interval '5 ms', lane, rank, job_id
      FROM taken
     WHERE lane = ANY(ARRAY(SELECT lane FROM tried WHERE NOT is_ours))
     ORDER BY lane, rank, job_id
), lowered AS (
    DELETE FROM django_pgqueue_lanefloor AS floor
     USING taken
     WHERE floor.lane = taken.lane
       AND floor.lane = ANY(ARRAY(SELECT lane FROM tried WHERE is_ours))
       AND (taken.rank, taken.job_id) < (floor.rank, floor.job_id)
)
SELECT lane, is_ours, (SELECT count(*) FROM taken) FROM tried
"""

# *room* says how many more jobs may be admitted: by the limit of the first in line and of those admitted, and by its
# rate. Calls that are not due count, too: starts for the rate, and the places that jobs have kept. *next* are the first
# in line, none of them beyond its own limit and rate. If somebody has locked one of these, the lane is called again,
# and in an ordered lane nobody passes that job.
#
# An admitted job is available from now on. So a claim that has begun before cannot take it, and starts are never
# earlier than the admission that has counted the others.
#
# The admitted jobs are looked for by a *state* that the planner does not know. So it reads the index of the lane, and
# not that of all pending jobs, or of all running ones. With both in one condition, PostgreSQL before 17 reads the line.
ADMIT_SQL = """
WITH lane AS MATERIALIZED (
    SELECT name, clock_timestamp() AS now, COALESCE(floor.rank, -32768) AS rank, COALESCE(floor.job_id, 0) AS job_id
      FROM unnest((SELECT %(lanes)s::text[])) AS name
      LEFT JOIN django_pgqueue_lanefloor AS floor ON floor.lane = name
), room AS MATERIALIZED (
    SELECT lane.*, admitted + kept AS taken, unstarted + started AS starts,
           LEAST(
               LEAST(COALESCE(first.lane_limit, 1), least) - admitted - kept,
               first.lane_rate - unstarted - started
           ) AS free
      FROM lane
     CROSS JOIN LATERAL (
            SELECT lane_limit, lane_rate
              FROM django_pgqueue_job
             WHERE lane = name AND status = 'blocked' AND available_at <= now
               AND (priority * -1, id) >= (lane.rank, lane.job_id)
             ORDER BY priority * -1, id
             LIMIT 1
         ) AS first
     CROSS JOIN LATERAL (
            SELECT count(*) AS admitted, count(*) FILTER (WHERE state = 'pending') AS unstarted,
                   min(COALESCE(lane_limit, 1)) AS least
              FROM unnest(ARRAY['pending', 'running']) AS state
             CROSS JOIN LATERAL (
                    SELECT lane_limit
                      FROM django_pgqueue_job
                     WHERE lane = name
                       AND status = state
                       AND status IN ('pending', 'blocked', 'running')  -- the condition of the index
                       AND (priority * -1, id) >= (lane.rank, lane.job_id)
                    OFFSET 0
                 ) AS job
         ) AS live
     CROSS JOIN LATERAL (
            SELECT count(*) FILTER (WHERE is_start) AS started, count(claim_version) AS kept
              FROM django_pgqueue_lanecall
             WHERE lane = name AND due_at > now AND (is_start OR claim_version IS NOT NULL)
         ) AS counted
), next AS MATERIALIZED (
    SELECT name, id
      FROM (
        SELECT name, id, row_number() OVER line AS place,
               LEAST(min(COALESCE(lane_limit, 1)) OVER line - taken, min(lane_rate) OVER line - starts) AS least
          FROM room
         CROSS JOIN LATERAL (
                SELECT id, priority, lane_limit, lane_rate
                  FROM django_pgqueue_job
                 WHERE lane = name AND status = 'blocked' AND available_at <= now
                   AND (priority * -1, id) >= (room.rank, room.job_id)
                 ORDER BY priority * -1, id
                 LIMIT GREATEST(free, 0)
             ) AS job
        WINDOW line AS (PARTITION BY name ORDER BY priority * -1, id)
      ) AS candidate
     WHERE place <= least
), locked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(ARRAY(SELECT id FROM next))
       AND status COLLATE "C" = 'blocked'
       AND available_at <= clock_timestamp()
       FOR NO KEY UPDATE SKIP LOCKED
), called_again AS (
    INSERT INTO django_pgqueue_lanecall (due_at, lane)
    SELECT DISTINCT clock_timestamp() + interval '50 ms', name
      FROM next
     WHERE id <> ALL(ARRAY(SELECT id FROM locked))
)
UPDATE django_pgqueue_job
   SET status = 'pending',
       available_at = GREATEST(available_at, clock_timestamp())
 WHERE id = ANY(ARRAY(SELECT id FROM locked))
RETURNING queue_name, priority, date_part('epoch', available_at), id, lane
"""

# For a lane whose next job the database refuses to admit, because of a trigger or a constraint of the project.
PUT_OFF_SQL = """
WITH called_again AS (
    INSERT INTO django_pgqueue_lanecall (due_at, lane)
    SELECT clock_timestamp() + interval '10 s', %(lane)s
)
SELECT id
  FROM django_pgqueue_job
 WHERE lane = %(lane)s AND status = 'blocked' AND available_at <= clock_timestamp()
 ORDER BY priority * -1, id
 LIMIT 1
"""

# The index keeps the entries of jobs that have left the line until vacuum removes them, which a long transaction
# prevents. So a busy lane has a *floor*, a place in its line before which no live job stands: looks begin there. It is
# set under the lane's lock. A job that comes to stand before it leaves a call with its place, which removes the floor.
SET_FLOOR_SQL = """
INSERT INTO django_pgqueue_lanefloor (lane, rank, job_id)
SELECT name, first.rank, first.id
  FROM unnest((SELECT %(lanes)s::text[])) AS name
  LEFT JOIN django_pgqueue_lanefloor AS floor ON floor.lane = name
 CROSS JOIN LATERAL (
        SELECT job.rank, job.id
          FROM (SELECT unnest(ARRAY['pending', 'blocked', 'running']) AS status) AS live
         CROSS JOIN LATERAL (
                SELECT priority * -1 AS rank, id
                  FROM django_pgqueue_job AS job
                 WHERE lane = name
                   AND job.status = live.status
                   AND job.status IN ('pending', 'blocked', 'running')  -- the condition of the index
                   AND (priority * -1, id) >= (COALESCE(floor.rank, -32768), COALESCE(floor.job_id, 0))
                 ORDER BY priority * -1, id
                 LIMIT 1
             ) AS job
         ORDER BY job.rank, job.id
         LIMIT 1
     ) AS first
    ON CONFLICT (lane) DO UPDATE SET rank = EXCLUDED.rank, job_id = EXCLUDED.job_id
"""

RING_SQL = f"""
SELECT {RING_IF_ASLEEP}
  FROM (SELECT DISTINCT queue_name, clock_timestamp() AS available_at FROM unnest(%(queue_names)s::text[]) AS queue_name
       ) AS changed
"""

# For rows that came without the triggers, as by logical replication: a call for each lane with a line that nobody would
# look at. *after* and *limit* let the caller walk through the lanes in steps.
REMIND_SQL = """
WITH RECURSIVE lane AS (
    (
        SELECT lane AS name, 1 AS place
          FROM django_pgqueue_job
         WHERE lane > %(after)s AND status IN ('pending', 'blocked', 'running')
         ORDER BY lane
         LIMIT 1
    )
    UNION ALL
    SELECT following.lane, place + 1
      FROM lane
     CROSS JOIN LATERAL (
            SELECT job.lane
              FROM django_pgqueue_job AS job
             WHERE job.lane > lane.name AND status IN ('pending', 'blocked', 'running')
             ORDER BY job.lane
             LIMIT 1
         ) AS following
     WHERE place < %(limit)s
), called AS (
    INSERT INTO django_pgqueue_lanecall (due_at, lane, rank, job_id)
    SELECT clock_timestamp(), name, -32768, 0
      FROM lane
     WHERE EXISTS (SELECT FROM django_pgqueue_job AS job WHERE job.lane = name AND status = 'blocked')
       AND NOT EXISTS (
               SELECT FROM django_pgqueue_job AS job WHERE job.lane = name AND status IN ('pending', 'running')
           )
)
SELECT max(name), count(*) FROM lane
"""

# The floors of lanes without a live job. Whoever looks at such a lane later begins at its first entry.
FORGET_FLOORS_SQL = """
DELETE FROM django_pgqueue_lanefloor
 WHERE lane = ANY(ARRAY(
        SELECT lane
          FROM django_pgqueue_lanefloor AS floor
         WHERE NOT EXISTS (
                   SELECT
                     FROM django_pgqueue_job AS job
                    WHERE job.lane = floor.lane AND status IN ('pending', 'blocked', 'running')
               )
           FOR UPDATE SKIP LOCKED
     ))
"""

# For tests, which do not wait: the starts until now count for no rate any more, and their lanes are looked at.
FORGET_STARTS_SQL = """
UPDATE django_pgqueue_lanecall
   SET due_at = clock_timestamp()
 WHERE is_start
   AND due_at > clock_timestamp()
"""

# The task of a cancelled or deleted job has ended before its lease did.
LEAVE_SQL = """
UPDATE django_pgqueue_lanecall AS call
   SET due_at = clock_timestamp()
  FROM unnest(%(lanes)s::text[], %(ids)s::bigint[], %(versions)s::int[]) AS claim(lane, job_id, version)
 WHERE call.lane = claim.lane
   AND call.job_id = claim.job_id
   AND call.claim_version = claim.version
   AND call.due_at < 'infinity'
"""


class Admitted(NamedTuple):
    """A job that its lane has just admitted. *available_at* is as in `Band`."""

    queue_name: str
    priority: int
    available_at: float
    id: int
    lane: str

    @property
    def band(self) -> Band:
        """The band that the job stands in now."""
        return Band(self.queue_name, self.priority, self.available_at, self.id, 0.0)


class Admission(NamedTuple):
    """
    The *jobs* that were admitted, and whether there are more calls that are due, at once or in a moment.

    *refused* has the first job in each line that the database refuses to write, by its id, with the error.
    """

    jobs: Sequence[Admitted]
    is_called_again: bool
    refused: Sequence[tuple[int, BaseException]] = ()


def admit(connection: Connection, since: float = float("-inf"), *, carefully: bool = False) -> Admission:
    """
    Look at the lanes that were called, and admit the jobs for which they have room.

    To be called in a transaction at Read Committed. Earlier calls than *since*, by the database's clock, stay. If it is
    done *carefully*, a row that the database refuses to write keeps no other lane waiting.
    """
    tried = fetch(connection, TAKE_SQL, {"since": since, "limit": CALLS})
    lanes = [lane for lane, is_ours, _ in tried if is_ours]
    is_called_again = len(lanes) < len(tried) or any(taken == CALLS for _, _, taken in tried)
    if carefully:
        return _admit_carefully(connection, lanes)._replace(is_called_again=is_called_again)
    rows = fetch(connection, ADMIT_SQL, {"lanes": lanes}) if lanes else []
    return Admission([Admitted(*row) for row in rows], is_called_again)


def _admit_carefully(connection: Connection, lanes: Sequence[str]) -> Admission:
    jobs: list[Admitted] = []

    def write(part: Sequence[str]) -> None:
        with savepoint(connection):
            rows = fetch(connection, ADMIT_SQL, {"lanes": list(part)})
        jobs.extend(Admitted(*row) for row in rows)

    refused = [
        (job_id, error)
        for lane, error in write_carefully(lanes, write)
        for (job_id,) in fetch(connection, PUT_OFF_SQL, {"lane": lane})
    ]
    return Admission(jobs, False, refused)


def set_floors(connection: Connection, lanes: Sequence[str]) -> None:
    """Let looks at *lanes* begin at the first live job. Only for lanes that this transaction has locked."""
    change(connection, SET_FLOOR_SQL, {"lanes": list(lanes)})


def ring(connection: Connection, jobs: Sequence[Admitted]) -> None:
    """Notify workers that sleep of the admitted *jobs*."""
    fetch(connection, RING_SQL, {"queue_names": sorted({job.queue_name for job in jobs})})


def remind(connection: Connection, after: str, limit: int) -> str | None:
    """
    Call up to *limit* lanes behind *after* if they have a line and nobody would look at it.

    Return the last lane, or ``None`` if there are no more.
    """
    [(last, count)] = fetch(connection, REMIND_SQL, {"after": after, "limit": limit})
    return last if count == limit else None


def forget_floors(connection: Connection) -> None:
    """Delete what is known of lanes in which nobody waits or runs any more."""
    change(connection, FORGET_FLOORS_SQL, {})


def forget_starts(connection: Connection) -> bool:
    """Let the period of every rate be over. Return whether a start has counted for one."""
    return change(connection, FORGET_STARTS_SQL, {}) > 0


def leave(connection: Connection, claims: Iterable[tuple[str, Claim]]) -> None:
    """Give up the places that cancelled or deleted jobs have kept for their tasks: *claims*, each with its lane."""
    lanes, ended = zip(*claims, strict=True)
    ids, versions = zip(*ended, strict=True)
    change(connection, LEAVE_SQL, {"lanes": list(lanes), "ids": list(ids), "versions": list(versions)})
