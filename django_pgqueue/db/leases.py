"""
Renew leases, and take back the jobs whose lease has ended or whose process has died.

A renewal names each claim by id and version, never by owner alone: if the COMMIT of a claim got no answer, its owner
does not know of it, and would renew it for ever. A supervisor does not know the tokens of its children's claims, so it
checks their owner instead. Nothing here waits for a row lock. A skipped row is handled by the next renewal or recovery.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from django_pgqueue.core import backoff
from django_pgqueue.core.outcomes import Claim, get_class_path
from django_pgqueue.core.states import AttemptOutcome
from django_pgqueue.exceptions import ClaimExpired

from .attempts import RECORD_SQL, Record, record_parameters
from .base import Connection, fetch
from .fence import FENCE, TOKEN, fences
from .finalize import MAX_LAST_ERROR_CHARS
from .notifications import notify_queues_sql

EXPIRED_TEXT = "The lease expired: the worker was killed, stalled, or lost its database connection."

RENEW_SQL = f"""
WITH held AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
       AND starts_with(claimed_by, %(owner)s)
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE django_pgqueue_job
   SET lease_until = clock_timestamp() + make_interval(secs => %(lease_seconds)s::float8)
 WHERE id = ANY(ARRAY(SELECT id FROM held))
RETURNING id
"""

# Which claims still hold. Tells lost claims from those whose rows were locked when they should have been renewed.
STANDING_SQL = f"""
SELECT id, claim_version
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
   AND starts_with(claimed_by, %(owner)s)
"""

CANCELLED_SQL = """
SELECT id
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
   AND status COLLATE "C" = 'cancelled'
"""

# PostgreSQL checks the conditions again when it has locked a row, so a renewal that commits first wins.
EXPIRED_SQL = f"""
SELECT id, claim_version, attempts, max_attempts, task_path, queue_name, claimed_by, {TOKEN}
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND NOT (id = ANY(%(left_out)s::bigint[]))
   -- In a subselect the clock is read once; otherwise it could not be an index condition.
   AND lease_until < (SELECT clock_timestamp())
   -- Nobody writes a lease that ended long ago. Earlier index entries are of ended jobs, and are not walked over again.
   AND lease_until >= COALESCE((SELECT clock_timestamp()) - make_interval(secs => %(reach)s::float8), '-infinity')
   -- While the server was down nobody could renew, so workers first have time to come back after its start. A start in
   -- the future means that the clock was set back since. Then this does not apply.
   AND (SELECT clock_timestamp() NOT BETWEEN pg_postmaster_start_time()
                                         AND pg_postmaster_start_time() + make_interval(secs => %(patience)s::float8))
 ORDER BY lease_until
 LIMIT %(limit)s
   FOR NO KEY UPDATE SKIP LOCKED
"""

OWNED_SQL = f"""
SELECT id, claim_version, attempts, max_attempts, task_path, queue_name, claimed_by, {TOKEN}
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND starts_with(claimed_by, %(owner)s)
   AND NOT (id = ANY(%(held)s::bigint[]))
 ORDER BY lease_until
   FOR NO KEY UPDATE SKIP LOCKED
"""

COUNT_OWNED_SQL = """
SELECT count(*)
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND starts_with(claimed_by, %(owner)s)
   AND NOT (id = ANY(%(left_out)s::bigint[]))
"""

COUNT_BACKENDS_SQL = """
SELECT count(*)
  FROM pg_stat_activity
 WHERE application_name = %(application_name)s
   AND datname = current_database()
   -- A pooler keeps sessions open, with the name of their last client. A session that has been idle for this long has
   -- no statement of the dead process to run.
   AND (%(are_pooled)s::bool AND state = 'idle' AND state_change < clock_timestamp() - interval '0.5 s') IS NOT TRUE
"""

RECOVER_SQL = f"""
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
       AND {FENCE}
    RETURNING id, claim_version - 1 AS claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at,
              1 AS place, status, queue_name, CASE WHEN status = 'pending' THEN available_at END AS available_at
), recorded AS ({RECORD_SQL}), rung AS ({notify_queues_sql("ended")})
SELECT id, status, (SELECT count(*) FROM rung) FROM ended
"""


class Running(NamedTuple):
    """A running job whose row was locked, to take it back."""

    id: int
    claim_version: int
    attempts: int
    max_attempts: int
    task_path: str
    queue_name: str
    claimed_by: str
    token: int

    @property
    def claim(self) -> Claim:
        return Claim.with_token(self.id, self.claim_version, self.token)

    @property
    def has_attempts_left(self) -> bool:
        return self.attempts < self.max_attempts


class Recovered(NamedTuple):
    id: int
    status: str  # pending, or failed if there were no attempts left


def renew(connection: Connection, claims: Sequence[Claim], lease_seconds: float, owner: str = "") -> set[int]:
    """
    Let the leases of *claims* end *lease_seconds* from now, if they were made under a name that begins with *owner*.

    Return the ids of the jobs that were renewed. The others are locked by someone, or lost: `still_held` tells which.
    """
    parameters = {**_fenced(claims), "owner": owner, "lease_seconds": lease_seconds}
    return {job_id for (job_id,) in fetch(connection, RENEW_SQL, parameters)}


def still_held(connection: Connection, claims: Sequence[Claim]) -> set[int]:
    """Return the ids of the jobs whose *claims* still hold."""
    return {claim.job_id for claim in held_by(connection, claims, "")}


def held_by(connection: Connection, claims: Sequence[Claim], owner: str) -> set[Claim]:
    """Return those of *claims* that still hold, and were made under a name that begins with *owner*."""
    return {Claim(*row) for row in fetch(connection, STANDING_SQL, {**_fenced(claims), "owner": owner})}


def _fenced(claims: Sequence[Claim]) -> dict[str, list]:
    return {"ids": [claim.job_id for claim in claims], "fences": fences(claims)}


def cancelled(connection: Connection, claims: Sequence[Claim]) -> set[int]:
    """Return the ids of the jobs of *claims* that someone has cancelled."""
    parameters = {"ids": [claim.job_id for claim in claims]}
    return {job_id for (job_id,) in fetch(connection, CANCELLED_SQL, parameters)}


def lock_expired(
    connection: Connection,
    limit: int,
    patience_seconds: float = 0.0,
    reach_seconds: float | None = None,
    left_out: Iterable[int] = (),
) -> list[Running]:
    """
    Lock up to *limit* running jobs whose lease has ended, those whose lease ended first before others.

    Locks none in the first *patience_seconds* after the server has started. Looks at leases that ended in the last
    *reach_seconds*; ``None`` means at all. Passes over the jobs whose ids are *left_out*.
    """
    parameters = {
        "limit": limit,
        "patience": patience_seconds,
        "reach": reach_seconds,
        "left_out": list(left_out),
    }
    return [Running(*row) for row in fetch(connection, EXPIRED_SQL, parameters)]


def lock_owned(connection: Connection, owner: str, held: Iterable[int]) -> list[Running]:
    """Lock the running jobs that were claimed under names that begin with *owner*, but for the ids in *held*."""
    return [Running(*row) for row in fetch(connection, OWNED_SQL, {"owner": owner, "held": list(held)})]


def count_owned(connection: Connection, owner: str, left_out: Iterable[int] = ()) -> int:
    """
    Count the running jobs that were claimed under names that begin with *owner*, also those that someone has locked.

    Jobs whose ids are *left_out* do not count.
    """
    return fetch(connection, COUNT_OWNED_SQL, {"owner": owner, "left_out": list(left_out)})[0][0]


def count_backends(connection: Connection, application_name: str, *, are_pooled: bool) -> int:
    """
    Count the sessions that a process with this name still has on the server.

    If the process has died, the last statement of each session may still commit.
    """
    parameters = {"application_name": application_name, "are_pooled": are_pooled}
    return fetch(connection, COUNT_BACKENDS_SQL, parameters)[0][0]


def recover(
    connection: Connection,
    jobs: Sequence[Running],
    delays: Sequence[float],
    outcome: AttemptOutcome,
    error_class: str,
    message: str,
) -> list[Recovered]:
    """
    End the claims of *jobs*, which this transaction has locked. They run again after *delays*, or are failed.

    The attempts count. Each is recorded with this *outcome*, *error_class* and *message*.
    """
    if not jobs:
        return []
    parameters = {
        **_fenced([job.claim for job in jobs]),
        "delays": list(delays),
        "summary": message[:MAX_LAST_ERROR_CHARS],
        **record_parameters(connection, [Record(outcome.value, error_class, outcome.value, message)]),
    }
    return [Recovered(job_id, status) for job_id, status, _ in fetch(connection, RECOVER_SQL, parameters)]


def recover_lost(
    connection: Connection, jobs: Sequence[Running], constant_delay: float | None = None
) -> list[Recovered]:
    """
    Take back *jobs*, which this transaction has locked because their lease has ended.

    They run again after *constant_delay* seconds, or after the default backoff.
    """
    delays = [backoff.delay_after_loss(constant_delay, job.attempts) for job in jobs]
    return recover(connection, jobs, delays, AttemptOutcome.LOST, get_class_path(ClaimExpired), EXPIRED_TEXT)
