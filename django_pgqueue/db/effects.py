"""
Outside effects, such as a payment: which have begun, which have happened, and which nobody knows about.

Each has a key, and one row for it. Whoever begins an effect writes a new *token* to the row, and ends only what still
has that token. An effect that has begun and not ended is *under way* while the attempt that has begun it is running:
its job still has the same ``claim_version``. Outside of a job that is so for LONE_SECONDS. After that its process has
died, and nobody knows whether the effect happened.
"""

import json
from typing import Any, NamedTuple

from django_pgqueue.core.outcomes import Claim

from . import actions
from .base import Connection, change, fetch, text_for
from .fence import TOKEN

STANDALONE_TIMEOUT_SECONDS = 300.0  # how long an effect that no job has begun may be under way
KEPT_SECONDS = 30 * 86_400.0  # an effect is deleted so long after it began, but not before its job

# False if the job is gone or was claimed again. After a failover its id may belong to another job, with which the
# effect must not be linked. A cancelled job keeps its token, so its task can still use an effect to clean up.
_IS_LAST_CLAIM = f"""(
    %(claim_token)s::bigint IS NULL
    OR EXISTS (SELECT FROM django_pgqueue_job WHERE id = %(job_id)s::bigint AND {TOKEN} = %(claim_token)s::bigint)
)"""

# Nothing is changed if the key has a row, unless that is as the caller has *seen* it.
BEGIN_EFFECT_SQL = f"""
INSERT INTO django_pgqueue_effect AS effect (key, status, token, job_id, claim_version, error, held_jobs, began_at)
SELECT %(key)s, 'begun', %(token)s, %(job_id)s::bigint, %(claim_version)s::bigint, '', '[]', clock_timestamp()
 WHERE {_IS_LAST_CLAIM}
    ON CONFLICT (key) DO UPDATE
          SET status = 'begun',
              token = EXCLUDED.token,
              job_id = EXCLUDED.job_id,
              claim_version = EXCLUDED.claim_version,
              error = '',
              began_at = EXCLUDED.began_at,
              ended_at = NULL
        WHERE effect.token = %(seen)s
          AND effect.status IN ('begun', 'unknown')
RETURNING id
"""

FIND_EFFECT_SQL = """
SELECT status, token, result::text, error,
       status = 'begun'
           AND CASE WHEN job_id IS NULL THEN began_at > clock_timestamp() - make_interval(secs => %(lone)s::float8)
                    ELSE (
                        SELECT (job.claim_version, job.status) = (effect.claim_version, 'running')
                          FROM django_pgqueue_job AS job
                         WHERE job.id = effect.job_id
                    ) IS TRUE
               END
  FROM django_pgqueue_effect AS effect
 WHERE key = %(key)s
"""

# A person may have said that the effect did not happen, and the row is gone. Then it is inserted again.
HAPPENED_SQL = """
INSERT INTO django_pgqueue_effect AS effect
       (key, status, token, job_id, claim_version, result, error, held_jobs, began_at, ended_at)
VALUES (%(key)s, %(status)s, %(token)s, %(job_id)s, %(claim_version)s, %(result)s::jsonb, %(error)s, '[]',
        clock_timestamp(), clock_timestamp())
    ON CONFLICT (key) DO UPDATE
          SET status = EXCLUDED.status,
              result = EXCLUDED.result,
              error = EXCLUDED.error,
              ended_at = EXCLUDED.ended_at
        WHERE effect.token = EXCLUDED.token
RETURNING held_jobs::text
"""

# A person may have cancelled or released a job on its own page. Then it waits for no answer any more.
UNANSWERED_SQL = """
SELECT effect.key, count(*)
  FROM (
        SELECT id, key, held_jobs FROM django_pgqueue_effect WHERE status <> 'happened' ORDER BY id LIMIT 1000
       ) AS effect
 CROSS JOIN LATERAL jsonb_array_elements_text(effect.held_jobs) AS held(id)
  JOIN django_pgqueue_job AS job ON job.id = held.id::bigint AND job.status COLLATE "C" = 'held'
 GROUP BY effect.id, effect.key
 ORDER BY effect.id
"""

UNKNOWN_SQL = """
UPDATE django_pgqueue_effect
   SET status = 'unknown',
       error = %(error)s,
       ended_at = clock_timestamp()
 WHERE key = %(key)s
   AND token = %(token)s
   AND status = 'begun'
"""

HOLD_FOR_SQL = f"""
UPDATE django_pgqueue_effect
   SET held_jobs = held_jobs || to_jsonb(%(job_id)s::bigint)
 WHERE key = %(key)s
   AND NOT held_jobs @> to_jsonb(%(job_id)s::bigint)
   AND {_IS_LAST_CLAIM}
"""

# An answer that is being written is waited for. Whoever writes one waits for no job.
ASKED_SQL = """
SELECT key, held_jobs::text
  FROM django_pgqueue_effect
 WHERE key = ANY(%(keys)s::text[])
   AND status IN ('begun', 'unknown')
 ORDER BY key
   FOR SHARE
"""

NOT_HAPPENED_SQL = """
DELETE FROM django_pgqueue_effect
 WHERE key = %(key)s
   AND token = %(token)s
   AND status IN ('begun', 'unknown')
RETURNING held_jobs::text
"""

# What people say. An effect whose result could not be stored has happened, so it takes a result only.
ANSWER_HAPPENED_SQL = """
UPDATE django_pgqueue_effect
   SET status = 'happened',
       result = %(result)s::jsonb,
       error = '',
       ended_at = clock_timestamp()
 WHERE key = %(key)s
   AND token = %(token)s
   AND status <> 'happened'
RETURNING held_jobs::text
"""

# It walks along the primary key, as PRUNE_SQL does. A dead letter may be requeued at any time, so the effects of a job
# stay for as long as the job does.
PRUNE_EFFECTS_SQL = """
WITH walked AS MATERIALIZED (
    SELECT id, job_id, began_at
      FROM django_pgqueue_effect
     WHERE id > %(after)s
     ORDER BY id
     LIMIT %(limit)s
), old AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_effect
     WHERE id = ANY(ARRAY(
               SELECT id
                 FROM walked
                WHERE job_id IS NULL
                   OR job_id <> ALL(ARRAY(
                          SELECT id FROM django_pgqueue_job WHERE id = ANY(ARRAY(SELECT job_id FROM walked))
                      ))
           ))
       AND began_at < clock_timestamp() - make_interval(secs => %(older_than)s::float8)
     ORDER BY id
       FOR UPDATE SKIP LOCKED
), deleted AS (
    DELETE FROM django_pgqueue_effect WHERE id = ANY(ARRAY(SELECT id FROM old)) RETURNING id
)
SELECT (SELECT count(*) FROM deleted),
       (SELECT max(id) FROM walked),
       (SELECT count(*) FROM walked) < %(limit)s
           OR (SELECT min(began_at) FROM walked) >= clock_timestamp() - make_interval(secs => %(older_than)s::float8)
"""


class Execution(NamedTuple):
    """One beginning of the effect *key*, by the attempt that has *claim*, or outside of a job."""

    key: str
    token: str
    claim: Claim | None

    def _parameters(self) -> dict[str, Any]:
        job_id, version = self.claim or (None, None)
        return {
            "key": self.key,
            "token": self.token,
            "job_id": job_id,
            "claim_version": version,
            "claim_token": self.claim and self.claim.token,
        }


class Found(NamedTuple):
    """What the row of an effect says. *result* is JSON, or ``None`` for ``None``."""

    status: str
    token: str
    result: str | None
    error: str
    is_in_progress: bool


def begin(connection: Connection, beginning: Execution, seen: str | None) -> bool:
    """
    Record that an effect begins, if its key has no row, or still the one with the token *seen*.

    Return whether it was recorded.
    """
    return bool(fetch(connection, BEGIN_EFFECT_SQL, {**beginning._parameters(), "seen": seen}))


def is_superseded(connection: Connection, beginning: Execution) -> bool:
    """Whether the job of the attempt is gone or was claimed again, so that `begin` records nothing."""
    return fetch(connection, f"SELECT NOT {_IS_LAST_CLAIM}", beginning._parameters())[0][0]


def find(connection: Connection, key: str) -> Found | None:
    """Return what is recorded under *key*."""
    rows = fetch(connection, FIND_EFFECT_SQL, {"key": key, "lone": STANDALONE_TIMEOUT_SECONDS})
    return Found(*rows[0]) if rows else None


def happened(connection: Connection, beginning: Execution, result: str | None) -> bool:
    """Record that an effect has happened, unless another has begun it since. Return whether it was recorded."""
    parameters = {**beginning._parameters(), "status": "happened", "result": result, "error": ""}
    return _write_and_unhold(connection, HAPPENED_SQL, parameters)


def happened_without_result(connection: Connection, beginning: Execution, error: str) -> bool:
    """Record as `happened` does, but that the result could not be stored because of *error*."""
    error = text_for(connection)(error)
    parameters = {**beginning._parameters(), "status": "unstored", "result": None, "error": error}
    return _write_and_unhold(connection, HAPPENED_SQL, parameters)


def unknown(connection: Connection, beginning: Execution, error: str) -> None:
    """Record that an effect has ended with *error*, and may have happened."""
    change(connection, UNKNOWN_SQL, {**beginning._parameters(), "error": text_for(connection)(error)})


def hold_for(connection: Connection, beginning: Execution) -> None:
    """Note that the job of the attempt is held until a person has said whether the effect happened."""
    change(connection, HOLD_FOR_SQL, beginning._parameters())


def unhold_answered(connection: Connection, held: dict[int, str]) -> None:
    """Let jobs go on whose question was answered before they were *held*: ids, each with the key of its effect."""
    rows = fetch(connection, ASKED_SQL, {"keys": sorted(set(held.values()))})
    asked = {key: json.loads(jobs) for key, jobs in rows}
    if answered := [job_id for job_id, key in held.items() if job_id not in asked.get(key, ())]:
        actions.unhold(connection, answered)


def not_happened(connection: Connection, key: str, token: str) -> bool:
    """Forget the beginning *token* of an effect, because nothing happened. Return whether it was recorded until now."""
    return _write_and_unhold(connection, NOT_HAPPENED_SQL, {"key": key, "token": token})


def answer_happened(connection: Connection, key: str, token: str, result: Any) -> bool:
    """
    Record that an effect has happened, as a person says. *token* is that of the beginning they have looked at.

    Return ``False`` if something else was recorded since.
    """
    text = None if result is None else json.dumps(result)
    return _write_and_unhold(connection, ANSWER_HAPPENED_SQL, {"key": key, "token": token, "result": text})


def _write_and_unhold(connection: Connection, sql: str, parameters: dict[str, Any]) -> bool:
    """Run *sql*, and let the jobs go on that were held for the effect. Return whether it has changed the effect."""
    rows = fetch(connection, sql, parameters)
    if rows and (held := json.loads(rows[0][0])):
        actions.unhold(connection, held)
    return bool(rows)


class Pruned(NamedTuple):
    deleted: int
    last_id: int | None  # the walk goes on behind this effect
    finished: bool  # whether no later effect can be old enough


def prune(connection: Connection, after: int, limit: int, older_than: float = KEPT_SECONDS) -> Pruned:
    """
    Look at the *limit* effects behind id *after*, and delete those that began more than *older_than* seconds ago and
    whose job is gone.
    """
    return Pruned(*fetch(connection, PRUNE_EFFECTS_SQL, {"after": after, "limit": limit, "older_than": older_than})[0])


class Unanswered(NamedTuple):
    """An effect of which a person has to say what became of it. So many *jobs* are held until then."""

    key: str
    jobs: int


def unanswered(connection: Connection) -> list[Unanswered]:
    """Return the effects for whose answer jobs wait, the oldest first."""
    return [Unanswered(*row) for row in fetch(connection, UNANSWERED_SQL, {})]
