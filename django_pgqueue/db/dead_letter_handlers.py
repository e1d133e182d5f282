"""Read and record the state of handlers' jobs; see `core.dead_letter_handlers`."""

from typing import Any, NamedTuple

from django_pgqueue.core.outcomes import Claim

from .base import Connection, change, fetch
from .fence import FENCE_OF_ONE, fences

_EFFECT_IDS_SQL = "ARRAY(SELECT jsonb_array_elements_text(handler.effect_ids)::bigint)"

# Returns a row if the handler may be called. It waits for a requeue that has locked the row, and then sees its mark.
START_SQL = f"""
UPDATE django_pgqueue_job AS handler
   SET clean_claim_at = CASE WHEN %(is_atomic)s::bool THEN clean_claim_at END
 WHERE id = %(id)s
   AND {FENCE_OF_ONE}
   AND (
           clean_claim_at IS DISTINCT FROM claimed_at
           -- The record of an effect that didn't happen is deleted.
           OR (SELECT count(*) > 0 FROM django_pgqueue_effect WHERE id = ANY({_EFFECT_IDS_SQL}))
           -- A requeue increments the job's version. The mark on the handler's own row outlasts the job.
           OR NOT dead_letter ? 'was_requeued' AND (
               SELECT to_jsonb(claim_version) > handler.dead_letter -> 'claim_version'
                 FROM django_pgqueue_job
                WHERE id = %(dead_letter_id)s
           ) IS NOT TRUE
       )
RETURNING id
"""


def start_statement(claim: Claim, dead_letter_id: int, *, is_atomic: bool) -> tuple[str, dict[str, Any]]:
    """Return the statement that records that a handler is about to be called, and its parameters."""
    [fence] = fences([claim])
    return START_SQL, {"id": claim.job_id, "fence": fence, "dead_letter_id": dead_letter_id, "is_atomic": is_atomic}


# An effect that has happened is kept as long as its job, so the list needs no more after that.
ADD_EFFECT_SQL = f"""
UPDATE django_pgqueue_job AS handler
   SET effect_ids = (
           SELECT jsonb_agg(id) FROM django_pgqueue_effect WHERE id = ANY({_EFFECT_IDS_SQL} || %(effect_id)s::bigint)
       )
 WHERE id = %(id)s
   AND (SELECT count(*) = 0 FROM django_pgqueue_effect WHERE id = ANY({_EFFECT_IDS_SQL}) AND status = 'happened')
"""


def add_effect(connection: Connection, handler_id: int, effect_id: int) -> None:
    """Record that a handler has begun an effect. No index finds the effects of a job, and another may take one over."""
    change(connection, ADD_EFFECT_SQL, {"id": handler_id, "effect_id": effect_id})


class Refused(NamedTuple):
    """The number of *dead_letters* whose handlers the database refuses to enqueue, and the first one's task and ID."""

    dead_letters: int
    task_path: str
    job_id: str


# The prefix spares the other calls' columns from being read.
REFUSED_SQL = """
SELECT count(*) OVER (), task_path, columns #>> '{dead_letter,job_id}'
  FROM django_pgqueue_deferredcall
 WHERE starts_with(job_key, 'dead letter ') AND columns ? 'dead_letter'
 ORDER BY id
 LIMIT 1
"""


def refused(connection: Connection) -> Refused | None:
    return next(map(Refused._make, fetch(connection, REFUSED_SQL, {})), None)
