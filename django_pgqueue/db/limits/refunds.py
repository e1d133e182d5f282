"""Refund what a claim took from its group: a start that never happened, or the capacity of a cancelled job."""

from collections.abc import Sequence

from django_pgqueue.core.outcomes import Outcome, is_unstarted
from django_pgqueue.db.base import Connection, change
from django_pgqueue.db.check_kinds import ENDS_WITH_LEASE, IS_START, KEEPS_CAPACITY


def refund_sql(claims: str) -> str:
    """
    Return a statement that deletes the rate-limit starts of some claims.

    *claims* is the SQL of a table with the columns ``id`` and ``claimed_at``, optionally followed by a WHERE clause.
    """
    return f"""
    DELETE FROM django_pgqueue_lanecall
     WHERE id = ANY(ARRAY(
            SELECT (
                       SELECT id
                         FROM django_pgqueue_lanecall
                        WHERE job_id = claim.id AND {IS_START} AND started_at >= claim.claimed_at
                        ORDER BY started_at
                        LIMIT 1
                   )
              FROM (SELECT id, claimed_at FROM {claims}) AS claim
           ))
"""


# A job that is cancelled or deleted while running keeps its capacity reserved until its lease expires, or until its
# worker runs this statement.
FREE_RESERVED_SQL = f"""
WITH vacated AS (
    UPDATE django_pgqueue_lanecall
       SET due_at = clock_timestamp()
     WHERE job_id = ANY(%(ids)s::bigint[])
       AND {KEEPS_CAPACITY}
       AND job_id || ':' || claim_version = ANY(%(claims)s::text[])
       AND {ENDS_WITH_LEASE}
    RETURNING job_id AS id, claim_version, started_at AS claimed_at
)
{refund_sql("vacated WHERE id || ':' || claim_version = ANY(%(unstarted)s::text[])")}
"""


def free_reserved_capacity(connection: Connection, outcomes: Sequence[Outcome]) -> None:
    """Free the capacity reserved for the lost claims of *outcomes*, whose tasks have ended or never started."""
    claims = {f"{outcome.claim.job_id}:{outcome.claim.version}": outcome for outcome in outcomes}
    parameters = {
        "ids": [outcome.claim.job_id for outcome in outcomes],
        "claims": list(claims),
        "unstarted": [claim for claim, outcome in claims.items() if is_unstarted(outcome)],
    }
    change(connection, FREE_RESERVED_SQL, parameters)
