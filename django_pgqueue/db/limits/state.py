"""Read the state of concurrency groups for `admission`, at a cost independent of the number of waiting jobs."""

import json
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from django_pgqueue.core.limits import FIRST_RANK, Candidate, GroupState, Offer
from django_pgqueue.db.base import Connection, defer, fetch

MAX_ADMITTED_JOBS = 500  # per group, queue and pass
MAX_SWAPPED_JOBS = 10  # admitted jobs that more urgent ones can replace in one pass

LOCKED_GROUPS = "django_pgqueue.locked_groups"  # a local setting: the groups that this transaction has locked


def has_check(by: str) -> str:
    """
    Return the SQL condition that the group ``name`` has a check due no later than the expression *by*.

    BETWEEN and the ORDER BY leave the planner a single index to choose.
    """
    return f"""(
           SELECT call.due_at <= {by}
             FROM django_pgqueue_lanecall AS call
            WHERE call.lane BETWEEN name AND name
            ORDER BY call.lane, call.due_at
            LIMIT 1
       ) IS TRUE"""


# Whether a pending job's admission can be revoked. In an ordered group it can't once the job has started or while it
# isn't due, because later jobs would overtake a blocked job that isn't due (unless it is debounced).
IS_REVOCABLE = """admission IS DISTINCT FROM 'forced' AND (
    lane_limit IS NOT NULL
    OR started_at IS NULL AND (available_at <= clock_timestamp() OR if_exists IS NOT DISTINCT FROM 'debounce')
)"""

_CANDIDATE = """id, xmin::text AS version, queue_name, priority, COALESCE(lane_place, id) AS place,
                   lane_limit, lane_rate, lane_seconds, lane_state IS NOT DISTINCT FROM 'first' AS is_first"""

# `queues` is a backward skip scan, because dead index entries accumulate before each queue's first waiting job.
#
# Admitted jobs are selected by `state`, whose value the planner can't see. It therefore uses the group's index instead
# of the index of all pending or all running jobs. With both states in one condition, PostgreSQL before 17 reads all of
# the group's waiting jobs.
STATE_SQL = f"""
WITH lane AS MATERIALIZED (
    SELECT name, (SELECT clock_timestamp()) AS now,
           COALESCE(cursor.rank, {FIRST_RANK}) AS rank, COALESCE(cursor.job_id, 0) AS job_id
      FROM unnest((
               SELECT COALESCE(%(groups)s::text[], NULLIF(current_setting('{LOCKED_GROUPS}', true), '')::text[])
           )) AS name
      LEFT JOIN LATERAL (SELECT rank, job_id FROM django_pgqueue_lanefloor WHERE lane = name LIMIT 1) AS cursor ON true
), waiting AS MATERIALIZED (
    SELECT lane.*,
           ARRAY(
               WITH RECURSIVE queue AS (
                   (
                       SELECT queue_name
                         FROM django_pgqueue_job
                        WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                        ORDER BY queue_name DESC
                        LIMIT 1
                   )
                   UNION ALL
                   SELECT previous.queue_name
                     FROM queue
                    CROSS JOIN LATERAL (
                           SELECT queue_name
                             FROM django_pgqueue_job
                            WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                              AND queue_name < queue.queue_name
                            ORDER BY queue_name DESC
                            LIMIT 1
                        ) AS previous
               )
               TABLE queue
           ) AS queues,
           ARRAY(
               SELECT state
                 FROM unnest(ARRAY['first', 'scheduled']) AS state
                CROSS JOIN LATERAL (
                       SELECT
                         FROM django_pgqueue_job
                        WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state = state
                          AND available_at <= now
                        ORDER BY available_at DESC
                        LIMIT 1
                    ) AS job
           ) AS states
      FROM lane
)
SELECT name, 'scheduled' = ANY(states),
       CASE WHEN (SELECT %(finds_checks)s::bool) THEN {has_check("now + interval '10 s'")} END,
       json_build_array(
           admitted.groups, counted.kept, counted.starts, line.jobs, shorter.windows,
           (
               SELECT json_agg(json_build_array(queue_name, priority, date_part('epoch', now - made_at)))
                 FROM django_pgqueue_laneoffer
                WHERE lane = name
           )
       )::text
  FROM waiting
 CROSS JOIN LATERAL (
        SELECT COALESCE(sum(jobs), 0) AS jobs, COALESCE(sum(jobs) FILTER (WHERE state = 'pending'), 0) AS pending,
               json_agg(json_build_array(
                   state, jobs, CASE WHEN is_revocable THEN ids[GREATEST(jobs - {MAX_SWAPPED_JOBS} + 1, 1):] END, place,
                   queue_name, priority, lane_limit, lane_rate, lane_seconds, is_first
               )) AS groups
          FROM (
            SELECT state, is_revocable, queue_name, priority, lane_limit, lane_rate, lane_seconds, is_first,
                   count(*) AS jobs, array_agg(id) AS ids, min(place) AS place
              FROM unnest(ARRAY['pending', 'running']) AS state
             CROSS JOIN LATERAL (
                    SELECT {_CANDIDATE},
                           state = 'pending' AND {IS_REVOCABLE} AS is_revocable
                      FROM django_pgqueue_job
                     WHERE lane = name
                       AND status = state
                       AND status IN ('pending', 'blocked', 'running')  -- the condition of the index
                       AND (priority * -1, id) >= (waiting.rank, waiting.job_id)
                    OFFSET 0
                 ) AS job
             GROUP BY state, is_revocable, queue_name, priority, lane_limit, lane_rate, lane_seconds, is_first
          ) AS alike
     ) AS admitted
 CROSS JOIN LATERAL (
        SELECT count(claim_version) AS kept, count(*) FILTER (WHERE is_start) AS starts,
               max(due_at - started_at) FILTER (WHERE is_start) AS longest_period
          FROM django_pgqueue_lanecall
         WHERE lane = name AND due_at > now AND (is_start OR claim_version IS NOT NULL)
     ) AS counted
 CROSS JOIN LATERAL (
        SELECT json_agg(json_build_array(
                   id, version, queue_name, priority, place, lane_limit, lane_rate, lane_seconds, is_first, wanted
               )) AS jobs,
               array_agg(lane_seconds) FILTER (WHERE make_interval(secs => lane_seconds) < longest_period) AS periods
          FROM (
            SELECT job.*, wanted
              FROM unnest(queues) AS queue
             CROSS JOIN LATERAL (
                    SELECT CASE WHEN lane_limit IS NULL THEN 1 ELSE LEAST(
                               GREATEST(LEAST(lane_limit - admitted.jobs - kept, lane_rate - starts - pending), 0)
                                   + LEAST(pending, {MAX_SWAPPED_JOBS}) + 1,
                               {MAX_ADMITTED_JOBS}
                           ) END AS wanted
                      FROM django_pgqueue_job
                     WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                       AND queue_name = queue
                       AND (priority * -1, COALESCE(lane_place, id)) >= (waiting.rank, waiting.job_id)
                     ORDER BY priority * -1, COALESCE(lane_place, id)
                     LIMIT 1
                 ) AS head
             CROSS JOIN LATERAL (
                    SELECT {_CANDIDATE}
                      FROM django_pgqueue_job
                     WHERE COALESCE(lane, '') = name AND status = 'blocked' AND lane_state IS NULL
                       AND queue_name = queue
                       AND (priority * -1, COALESCE(lane_place, id)) >= (waiting.rank, waiting.job_id)
                       -- In an ordered group, a debounced job holds its position before it is due.
                       AND (available_at <= now OR if_exists = 'debounce' AND lane_limit IS NULL)
                       AND (lane_limit IS NULL OR id <> ALL((SELECT %(locked)s::bigint[])::bigint[]))
                     ORDER BY priority * -1, COALESCE(lane_place, id)
                     LIMIT wanted
                 ) AS job
            UNION ALL
            SELECT {_CANDIDATE}, NULL
              FROM django_pgqueue_job
             WHERE 'first' = ANY(states)
               AND COALESCE(lane, '') = name AND status = 'blocked' AND lane_state = 'first' AND available_at <= now
          ) AS job
     ) AS line
 CROSS JOIN LATERAL (
        SELECT json_agg(json_build_array(seconds, recent.starts, date_part('epoch', first_at) + seconds)) AS windows
          FROM (SELECT DISTINCT unnest(periods) AS seconds) AS period
         CROSS JOIN LATERAL (
                SELECT count(*) AS starts, min(started_at) AS first_at
                  FROM django_pgqueue_lanecall
                 WHERE lane = name AND due_at > now AND is_start
                   AND (started_at IS NULL OR started_at > now - make_interval(secs => seconds))
             ) AS recent
     ) AS shorter
 WHERE queues <> '{{}}' OR states <> '{{}}'
"""


class Snapshot(NamedTuple):
    """
    The *state* of a group. If it *has_due_scheduled* jobs, they must be promoted before a decision is made.

    If the rate's period was shortened, *recheck_at* is when the next start expires; no check exists for that time yet.
    """

    state: GroupState
    has_due_scheduled: bool
    has_check: bool
    recheck_at: float | None


def read(
    connection: Connection, groups: Sequence[str], locked: Collection[int] = (), *, finds_checks: bool = False
) -> list[Snapshot]:
    """
    Return the state of those groups in *groups* that have a waiting job.

    Jobs with the ids in *locked* are skipped, except in ordered groups. ``has_check`` is only computed if
    *finds_checks* is true.
    """
    rows = fetch(connection, STATE_SQL, {"groups": list(groups), "locked": list(locked), "finds_checks": finds_checks})
    return _snapshots(rows)


def defer_read(connection: Connection) -> Callable[[], list[Snapshot]]:
    """Defer a `read` of the groups in LOCKED_GROUPS, whose names the caller may not have received yet."""
    rows = defer(connection, STATE_SQL, {"groups": None, "locked": [], "finds_checks": False})
    return lambda: _snapshots(rows())


def _snapshots(rows: list[tuple]) -> list[Snapshot]:
    return [_snapshot(name, has_due, has_check, *json.loads(state)) for name, has_due, has_check, state in rows]


def _snapshot(
    name: str, has_due: bool, has_check: bool, groups: Any, kept: int, starts: int, jobs: Any, windows: Any, offers: Any
) -> Snapshot:
    candidates: list[Candidate] = []
    state = GroupState(name, candidates, taken=kept, starts=starts, offers=[Offer(*offer) for offer in offers or ()])
    for status, count, revocable, place, queue_name, priority, limit, rate, seconds, is_first in groups or ():
        for job_id in revocable or ():
            job = Candidate(job_id, "", queue_name, priority, place, limit, rate, seconds, is_first, is_admitted=True)
            candidates.append(job)
        if others := count - len(revocable or ()):
            state.taken += others
            state.unstarted += others if status == "pending" else 0
            state.min_limit = min(state.min_limit, limit or 1)
    unread: dict[str, int] = {}
    for *columns, wanted in jobs or ():
        candidates.append(job := Candidate._make([*columns, False]))
        if wanted is not None:
            unread[job.queue_name] = unread.get(job.queue_name, wanted) - 1
    state.truncated = [queue_name for queue_name, count in unread.items() if count == 0]
    state.recent_starts = {seconds: count for seconds, count, _ in windows or ()}
    return Snapshot(state, has_due, has_check, min((at for *_, at in windows or () if at is not None), default=None))
